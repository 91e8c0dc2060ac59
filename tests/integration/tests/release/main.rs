//! The scripts in `.ci` that make a release, except for the build of the static binary.

use std::path::Path;

use synod_sdk_tests::tutorial::{shell, succeed};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

#[tokio::test]
async fn packages_with_a_new_address_and_version_work_in_empty_projects() {
    succeed(shell(Path::new(ROOT), "tests/integration/tests/release/dry-run")).await;
}

#[tokio::test]
async fn binary_and_libraries_from_a_git_url_and_from_packages_commit_a_transaction() {
    succeed(shell(
        Path::new(ROOT),
        "tests/integration/tests/release/installation",
    ))
    .await;
}

#[tokio::test]
async fn notices_cover_the_crates_and_their_c_libraries() {
    let directory = tempfile::tempdir().unwrap();
    succeed(shell(directory.path(), &format!("{ROOT:?}/.ci/notices ."))).await;
    assert!(directory.path().join("RUST-NOTICES.html").exists());

    let notices = std::fs::read_to_string(directory.path().join("THIRD-PARTY-NOTICES.txt")).unwrap();
    let crate_count = notices.matches("https://crates.io/crates/").count();
    assert!(crate_count > 300, "only {crate_count} crates");
    for expected in [
        ": c_src/mimalloc/v2/LICENSE\n",
        ": librdkafka/LICENSE\n",
        ": librdkafka/LICENSE.lz4\n",
        ": openssl/LICENSE.txt\n",
        ": src/zlib/LICENSE\n",
        ": zstd/LICENSE\n",
        ": the standard text of MIT\n",
        "Magnus Edenhill",
        "Tokio Contributors",
    ] {
        assert!(notices.contains(expected), "the notices lack {expected:?}");
    }
}
