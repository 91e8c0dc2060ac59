//! Checks that the code in the READMEs matches the compiled examples, and that the examples use the code
//! generated from the documented `.proto` file. `tests/databases/tests/tutorial.rs` builds and runs the tutorial's
//! complete source files.

const TUTORIAL: &str = include_str!("../README.md");

fn blocks<'page>(page: &'page str, language: &str) -> Vec<&'page str> {
    let opening = format!("\n```{language}\n");
    let rest = page.split(opening.as_str()).skip(1);
    rest.map(|text| text.split("\n```").next().unwrap()).collect()
}

#[test]
fn readme_code_matches_the_quickstart() {
    let example = include_str!("../../examples/quickstart/main.rs");
    let (_header, code) = example.split_once("\n\n").unwrap();
    assert_eq!(blocks(include_str!("../../README.md"), "rust"), [code.trim_end()]);
}

#[test]
fn tutorial_excerpts_match_the_grpc_example() {
    let unindent = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let example = unindent(include_str!("../examples/grpc.rs"));
    let mut excerpts = blocks(TUTORIAL, "rust");
    excerpts.retain(|block| !block.starts_with("// src/"));
    assert!(!excerpts.is_empty());
    for excerpt in excerpts {
        assert!(
            example.contains(&unindent(excerpt)),
            "not in the example:\n{excerpt}"
        );
    }
}

#[test]
fn generated_code_matches_the_documented_proto() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("shop.proto");
    std::fs::write(&path, format!("{}\n", blocks(TUTORIAL, "proto")[0])).unwrap();
    let files = protox::compile([&path], [directory.path()]).unwrap();
    let builder = tonic_prost_build::configure().out_dir(directory.path());
    builder.compile_fds(files).unwrap();
    let made = std::fs::read_to_string(directory.path().join("shop.rs")).unwrap();
    assert!(
        made == include_str!("../examples/support/shop.rs"),
        "participant/examples/support/shop.rs is out of date; expected:\n{made}"
    );
}
