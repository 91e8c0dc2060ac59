//! Checks that the pages of all languages have only code that a test runs.
//! `tests/sdk/src/tutorial.rs` and `tests/databases/tests/tutorial.rs` run it.

use crate::support::{assert_no_errors, files, read, root};

/// The pages in `coordinator/docs/develop/LANGUAGE`.
struct Guide {
    language: &'static str,
    /// The blocks that its test runs, separated by spaces: a file's path, or the language of other blocks.
    run: &'static str,
    /// Any other block must be an excerpt from one of these files, which tests run.
    quoted: &'static [&'static str],
}

const RUST: Guide = Guide {
    language: "rust",
    run: "console sql src/bin/buy.rs src/bin/inventory.rs src/bin/orders.rs src/lib.rs toml",
    quoted: &[
        "examples/order_inventory/services/inventory.rs",
        "examples/order_inventory/workload.rs",
        "examples/quickstart/main.rs",
        "examples/shop/services/orders.rs",
        "examples/shop/services/payments.rs",
        "examples/shop/services/shipping.rs",
        "tests/databases/tests/mistakes.rs",
        "tests/databases/tests/tutorial.rs",
        "tests/integration/tests/libraries/guide.rs",
        "tests/integration/tests/libraries/sqlx_test.rs",
    ],
};

const GO: Guide = Guide {
    language: "go",
    run: "console first/main.go main.go main_test.go sh ship_test.go",
    quoted: &["participant/sdk/go/tests/mistakes_test.go"],
};

const JAVA: Guide = Guide {
    language: "java",
    run: "console diff pom.xml sh src/main/java/shop/Orders.java src/main/java/shop/Shop.java \
          src/main/resources/application.properties src/test/java/shop/OrdersTest.java \
          src/test/java/shop/ShopTest.java",
    quoted: &[
        "participant/sdk/java/tests/src/test/java/rules/MistakesTest.java",
        "participant/sdk/java/tests/src/test/java/rules/ModeCases.java",
    ],
};

const PYTHON: Guide = Guide {
    language: "python",
    run: "console inventory.py mysite/settings.py mysite/urls.py order.py sh shop.py stock/apps.py \
          stock/models.py stock/views.py test_order.py test_shop.py",
    quoted: &[
        "participant/sdk/python/tests/mode_cases.py",
        "participant/sdk/python/tests/test_mistakes.py",
        "participant/sdk/python/tests/test_outcomes.py",
    ],
};

const TYPESCRIPT: Guide = Guide {
    language: "typescript",
    run: "console sh inventory.mts order.mts ship.test.mts shop.mts shop.test.mts",
    quoted: &[
        "examples/shop/mixed/payments/payments.ts",
        "participant/sdk/typescript/test/applications/nest/app.ts",
        "participant/sdk/typescript/test/common-mistakes.test.ts",
        "participant/sdk/typescript/test/nest-unit.test.ts",
        "participant/sdk/typescript/test/order.ts",
    ],
};

#[test]
fn every_code_block_of_a_guide_is_run_or_quotes_code_that_is() {
    let mut errors = Vec::new();
    for guide in [RUST, GO, JAVA, PYTHON, TYPESCRIPT] {
        let quoted = Vec::from_iter(guide.quoted.iter().map(|path| unindent(&read(path))));
        let directory = root().join("coordinator/docs/develop").join(guide.language);
        for page in files(&directory, "md") {
            for (language, code) in blocks(&read(&page)) {
                let name = match Vec::from_iter(code.lines().next().unwrap().split(' '))[..] {
                    ["//" | "#", path] | ["<!--", path, "-->"] => path,
                    _ => language,
                };
                let is_run = guide.run.split(' ').any(|known| known == name);
                if !is_run && !quoted.iter().any(|source| source.contains(&unindent(code))) {
                    errors.push(format!("{}: no test runs this block:\n{code}", page.display()));
                }
            }
        }
    }
    assert_no_errors(&errors);
}

#[test]
fn readme_quotes_a_caller_and_a_callee_from_the_quickstarts() {
    let readme = read("README.md");
    for language in ["rust", "python"] {
        let quickstart = unindent(&read(format!(
            "coordinator/docs/develop/{language}/quickstart.md"
        )));
        let excerpts = Vec::from_iter(blocks(&readme).filter(|block| block.0 == language));
        assert_eq!(excerpts.len(), 2, "{language}");
        for (_, code) in excerpts {
            assert!(
                quickstart.contains(&unindent(code)),
                "not from the quickstart:\n{code}"
            );
        }
    }
}

/// Returns the language and the contents of each code block.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap())
}

fn unindent(code: &str) -> String {
    Vec::from_iter(code.lines().map(str::trim)).join("\n")
}
