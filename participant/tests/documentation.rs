//! Checks that the code in the READMEs matches the compiled examples. `tests/databases/tests/tutorial.rs` builds and
//! runs the tutorial's complete source files.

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
fn tutorial_excerpts_match_their_sources() {
    let unindent = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let sources = concat!(
        include_str!("../../examples/order_inventory/services/inventory.rs"),
        include_str!("../../examples/order_inventory/workload.rs"),
        include_str!("../src/testing.rs"),
    );
    let example = unindent(&sources.replace("//!", ""));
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
