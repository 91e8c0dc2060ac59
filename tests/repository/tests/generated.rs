//! The code that is generated from the `.proto` files is committed, so that nobody needs a compiler for them to build
//! Synod. This test generates the code again and compares.

use prost::Message as _;
use std::path::Path;

/// Each package with `.proto` files, and the files. The generated code lies in `src/generated` of the package.
const PACKAGES: [(&str, &[&str]); 3] = [
    (
        "proto",
        &[
            "proto/synod/v1/coordinator.proto",
            "proto/synod/v1/locks.proto",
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
    ("tests/processes", &["proto/bank.proto", "proto/post.proto"]),
];

/// With this variable the test writes what it would compare.
const UPDATE: &str = "UPDATE_GENERATED";

#[test]
fn the_committed_code_is_what_the_proto_files_make() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let made = tempfile::tempdir().expect("a directory");
    let mut outdated = Vec::new();
    for (package, files) in PACKAGES {
        let package = root.join(package);
        let files = files.iter().map(|file| package.join(file));
        let descriptors =
            protox::compile(files, [package.join("proto")]).expect("the .proto files are right");
        let out = made.path().join(package.file_name().expect("has a name"));
        std::fs::create_dir(&out).expect("created");
        let builder = tonic_prost_build::configure().out_dir(&out);
        let builder = match package.ends_with("proto") {
            // Requests are cut out of what arrived, and not copied.
            true => {
                std::fs::write(out.join("synod.v1.bin"), descriptors.encode_to_vec()).expect("written");
                builder.bytes(".")
            }
            false => builder,
        };
        builder.compile_fds(descriptors).expect("code is made");
        for made in std::fs::read_dir(&out).expect("is there") {
            let made = made.expect("is there").path();
            let committed = package
                .join("src/generated")
                .join(made.file_name().expect("has a name"));
            let text = std::fs::read(&made).expect("is there");
            if std::env::var_os(UPDATE).is_some() {
                std::fs::create_dir_all(package.join("src/generated")).expect("created");
                std::fs::write(&committed, text).expect("written");
            } else if std::fs::read(&committed).ok() != Some(text) {
                outdated.push(committed);
            }
        }
    }
    assert!(
        outdated.is_empty(),
        "not what the .proto files make: {outdated:?}; write them anew with {UPDATE}=1 cargo test --workspace --test repository generated"
    );
}
