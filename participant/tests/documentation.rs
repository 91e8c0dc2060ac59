//! The programs in the documentation are the examples of this package, and the examples use the code that the `.proto`
//! file in the documentation generates.

const FRONT_PAGE: &str = include_str!("../README.md");

fn blocks<'page>(page: &'page str, language: &str) -> Vec<&'page str> {
    let opening = format!("\n```{language}\n");
    let rest = page.split(opening.as_str()).skip(1);
    rest.map(|text| text.split("\n```").next().unwrap()).collect()
}

/// An example as the documentation shows it: without the lines for the whole file, and with generated code as users
/// include it.
fn program(example: &str) -> String {
    let lines = example.lines().skip_while(|line| !line.is_empty()).skip(1);
    let shown = lines.collect::<Vec<_>>().join("\n");
    shown.replace(
        r#"include!("../src/doctest/shop.rs")"#,
        r#"tonic::include_proto!("shop")"#,
    )
}

#[test]
fn the_programs_shown_are_the_examples() {
    let [_, inventory, order, postgres] = blocks(FRONT_PAGE, "rust")[..] else {
        panic!("`build.rs` and three programs are shown")
    };
    assert_eq!(inventory, program(include_str!("../examples/inventory.rs")));
    assert_eq!(order, program(include_str!("../examples/order.rs")));
    assert_eq!(postgres, program(include_str!("../examples/postgres.rs")));
    let [first] = blocks(include_str!("../../README.md"), "rust")[..] else {
        panic!("one program is shown")
    };
    assert_eq!(first, program(include_str!("../../examples/first/main.rs")));
}

#[test]
fn the_programs_call_what_the_proto_file_makes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("shop.proto");
    std::fs::write(&path, format!("{}\n", blocks(FRONT_PAGE, "proto")[0])).unwrap();
    let files = protox::compile([&path], [directory.path()]).unwrap();
    let builder = tonic_prost_build::configure().out_dir(directory.path());
    builder.compile_fds(files).unwrap();
    let made = std::fs::read_to_string(directory.path().join("shop.rs")).unwrap();
    assert!(
        made == include_str!("../src/doctest/shop.rs"),
        "participant/src/doctest/shop.rs is to be:\n{made}"
    );
}
