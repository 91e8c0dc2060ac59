//! Checks that the code in the repository's README matches the compiled example.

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
