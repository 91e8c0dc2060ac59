//! Checks that the guides of all languages have only code that a test runs.
//! `tests/sdk/src/tutorial.rs` and `tests/databases/tests/tutorial.rs` run it.

use crate::support::read;

/// Each guide's directory, and the blocks that its test runs: a file's path, or the language of other blocks.
const GUIDES: [(&str, &str); 5] = [
    (
        ".",
        "console sql src/bin/inventory.rs src/bin/orders.rs src/lib.rs toml",
    ),
    (
        "sdk/go",
        "console first/main.go main.go main_test.go sh ship_test.go",
    ),
    (
        "sdk/java",
        "console diff pom.xml sh src/main/java/shop/Orders.java src/main/java/shop/Shop.java \
         src/main/resources/application.properties src/test/java/shop/OrdersTest.java \
         src/test/java/shop/ShopTest.java",
    ),
    (
        "sdk/python",
        "console inventory.py mysite/settings.py mysite/urls.py order.py sh shop.py stock/apps.py \
         stock/models.py stock/views.py test_order.py test_shop.py",
    ),
    (
        "sdk/typescript",
        "console sh inventory.mts order.mts ship.test.mts shop.mts shop.test.mts",
    ),
];

/// Any other block must be an excerpt from one of these, which tests run.
const QUOTED: [&str; 8] = [
    "examples/order_inventory/services/inventory.rs",
    "examples/order_inventory/workload.rs",
    "tests/databases/tests/tutorial.rs",
    "participant/sdk/java/tests/src/test/java/rules/ModeCases.java",
    "participant/sdk/python/tests/mode_cases.py",
    "participant/sdk/python/tests/test_outcomes.py",
    "participant/sdk/typescript/test/applications/nest/app.ts",
    "participant/sdk/typescript/test/nest-unit.test.ts",
];

#[test]
fn every_code_block_of_a_guide_is_run_or_quotes_code_that_is() {
    let unindent = |code: &str| Vec::from_iter(code.lines().map(str::trim)).join("\n");
    let quoted = QUOTED.map(|path| unindent(&read(path)));
    for (directory, run) in GUIDES {
        let guide = read(format!("participant/{directory}/README.md"));
        for block in guide.split("```").skip(1).step_by(2) {
            let (language, code) = block.split_once('\n').unwrap();
            let name = match Vec::from_iter(code.lines().next().unwrap().split(' '))[..] {
                ["//" | "#", path] | ["<!--", path, "-->"] => path,
                _ => language,
            };
            let is_run = run.split(' ').any(|known| known == name);
            assert!(
                is_run || quoted.iter().any(|source| source.contains(&unindent(code))),
                "{directory}: no test runs this block:\n{code}"
            );
        }
    }
}
