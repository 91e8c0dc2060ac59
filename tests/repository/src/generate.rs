//! The code generated from the `.proto` files is committed, so that building Synod needs no protobuf
//! compiler. This program regenerates the code and compares it, or with `--update` writes it. `./tests/lint` runs it.

use prost::Message as _;
use std::path::Path;
use std::process::ExitCode;

/// The packages that have `.proto` files, with those files. Generated code lives in the package's
/// `src/generated`.
const PACKAGES: [(&str, &[&str]); 3] = [
    (
        "proto",
        &[
            "proto/synod/v1/admin.proto",
            "proto/synod/v1/call.proto",
            "proto/synod/v1/coordinator.proto",
            "proto/synod/v1/locks.proto",
            "proto/synod/v1/message_admin.proto",
            "proto/synod/v1/messages.proto",
        ],
    ),
    (
        "examples",
        &[
            "proto/orders.proto",
            "proto/inventory.proto",
            "proto/notifications.proto",
            "proto/billing.proto",
            "proto/journal.proto",
        ],
    ),
    ("tests/rigs", &["proto/bank.proto", "proto/messaging.proto"]),
];

fn main() -> ExitCode {
    let is_update = std::env::args().any(|argument| argument == "--update");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let made = tempfile::tempdir().expect("a directory");
    let mut outdated = Vec::new();
    for (package, files) in PACKAGES {
        let package = root.join(package);
        let files = files.iter().map(|file| package.join(file));
        let descriptors = protox::compile(files, [package.join("proto")]).expect("the .proto files compile");
        let out = made
            .path()
            .join(package.file_name().expect("the path has a file name"));
        std::fs::create_dir(&out).expect("created");
        let builder = tonic_prost_build::configure().out_dir(&out);
        let builder = match package.ends_with("proto") {
            // Use `Bytes`, so that requests are slices of the receive buffer instead of copies.
            true => {
                std::fs::write(out.join("synod.v1.bin"), descriptors.encode_to_vec()).expect("written");
                builder.bytes(".")
            }
            false => builder,
        };
        builder
            .compile_fds(descriptors)
            .expect("code generation succeeds");
        for made in std::fs::read_dir(&out).expect("the output directory is readable") {
            let made = made.expect("the directory entry is readable").path();
            let committed = package
                .join("src/generated")
                .join(made.file_name().expect("the path has a file name"));
            let text = std::fs::read(&made).expect("the generated file is readable");
            if is_update {
                std::fs::create_dir_all(package.join("src/generated")).expect("created");
                std::fs::write(&committed, text).expect("written");
            } else if std::fs::read(&committed).ok() != Some(text) {
                outdated.push(committed);
            }
        }
    }
    if outdated.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("The generated code is out of date: {outdated:?}. Run `./tests/lint generated-update`.");
    ExitCode::FAILURE
}
