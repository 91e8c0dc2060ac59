//! Checks that the code in the READMEs matches the compiled examples, and that the examples use the code
//! generated from the documented `.proto` file.

const FRONT_PAGE: &str = include_str!("../README.md");

fn blocks<'page>(page: &'page str, language: &str) -> Vec<&'page str> {
    let opening = format!("\n```{language}\n");
    let rest = page.split(opening.as_str()).skip(1);
    rest.map(|text| text.split("\n```").next().unwrap()).collect()
}

/// Returns an example as the documentation shows it: without its file header, and with generated code
/// included as users would include it.
fn as_documented(example: &str) -> String {
    let lines = example.lines().skip_while(|line| !line.is_empty()).skip(1);
    let shown = lines.collect::<Vec<_>>().join("\n");
    shown.replace(
        r#"include!("../src/doctest/shop.rs")"#,
        r#"tonic::include_proto!("shop")"#,
    )
}

#[test]
fn readme_code_matches_the_examples() {
    let [_, inventory, order, postgres] = blocks(FRONT_PAGE, "rust")[..] else {
        panic!("expected `build.rs` and three examples")
    };
    assert_eq!(inventory, as_documented(include_str!("../examples/inventory.rs")));
    assert_eq!(order, as_documented(include_str!("../examples/order.rs")));
    assert_eq!(postgres, as_documented(include_str!("../examples/postgres.rs")));
    let [first] = blocks(include_str!("../../README.md"), "rust")[..] else {
        panic!("expected exactly one example")
    };
    assert_eq!(
        first,
        as_documented(include_str!("../../examples/quickstart/main.rs"))
    );
}

#[test]
fn generated_code_matches_the_documented_proto() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("shop.proto");
    std::fs::write(&path, format!("{}\n", blocks(FRONT_PAGE, "proto")[0])).unwrap();
    let files = protox::compile([&path], [directory.path()]).unwrap();
    let builder = tonic_prost_build::configure().out_dir(directory.path());
    builder.compile_fds(files).unwrap();
    let made = std::fs::read_to_string(directory.path().join("shop.rs")).unwrap();
    assert!(
        made == include_str!("../src/doctest/shop.rs"),
        "participant/src/doctest/shop.rs is out of date; expected:\n{made}"
    );
}
