//! Checks that the pages and tabs of all languages have only code that a test runs, and that the tabs are well-formed.
//! `tests/sdk/src/tutorial.rs` and `tests/databases/tests/tutorial.rs` run it.

use std::path::PathBuf;

use crate::support::{assert_no_errors, files, read, root};

/// The headings of the tabs, in their order. `coordinator/docs/site/tabs.js` has the same list.
const TAB_TITLES: [&str; 5] = ["Rust", "Java", "Go", "Python", "TypeScript"];

/// The pages in `coordinator/docs/develop/LANGUAGE`, and that language's tabs on the pages in `coordinator/docs/develop`.
struct Guide {
    language: &'static str,
    /// The blocks that its test runs, separated by spaces: a file's path, or the language of other blocks.
    run: &'static str,
    /// Any other block must be an excerpt from the quickstart, or from one of these files, which tests run.
    quoted: &'static [&'static str],
}

impl Guide {
    /// Returns whether the guide's test runs this block.
    fn runs(&self, language: &str, code: &str) -> bool {
        let name = match Vec::from_iter(code.lines().next().unwrap().split(' '))[..] {
            ["//" | "#", path] | ["<!--", path, "-->"] => path,
            _ => language,
        };
        self.run.split(' ').any(|known| known == name)
    }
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

/// A heading, and the text up to the next heading or marker of tabs.
struct Section {
    /// The number of `#` in the heading, or 0 for the text that follows a marker.
    level: usize,
    title: String,
    is_tab: bool,
    text: String,
}

impl Section {
    fn is_tab_of(&self, language: &str) -> bool {
        self.is_tab && self.title.eq_ignore_ascii_case(language)
    }
}

#[test]
fn every_code_block_of_a_guide_is_run_or_quotes_code_that_is() {
    let mut errors = Vec::new();
    for guide in [RUST, GO, JAVA, PYTHON, TYPESCRIPT] {
        let directory = root().join("coordinator/docs/develop").join(guide.language);
        let quickstart = read(directory.join("quickstart.md"));
        let mut quoted = Vec::from_iter(guide.quoted.iter().map(|path| unindent(&read(path))));
        let run_by_quickstart = blocks(&quickstart).filter(|&(language, code)| guide.runs(language, code));
        quoted.extend(run_by_quickstart.map(|(_, code)| unindent(code)));

        let mut texts = Vec::from_iter(
            files(&directory, "md")
                .into_iter()
                .map(|page| (read(&page), page)),
        );
        for (page, sections) in pages_with_tabs() {
            let tabs = sections
                .into_iter()
                .filter(|section| section.is_tab_of(guide.language));
            texts.extend(tabs.map(|tab| (tab.text, page.clone())));
        }
        for (text, page) in texts {
            for (language, code) in blocks(&text) {
                let is_quoted = quoted.iter().any(|source| source.contains(&unindent(code)));
                if !guide.runs(language, code) && !is_quoted {
                    errors.push(format!("{}: no test runs this block:\n{code}", page.display()));
                }
            }
        }
    }
    assert_no_errors(&errors);
}

/// The site and the tutorials rely on these rules. They also keep a page readable as plain Markdown, where text after the last
/// tab would seem to belong to that tab.
#[test]
fn tabs_are_the_last_subsections_of_a_section_and_hold_all_its_code() {
    let pages = pages_with_tabs();
    assert!(pages.len() >= 10, "found only {} pages with tabs", pages.len());
    let mut errors = Vec::new();
    for (page, sections) in pages {
        let mut parent = &sections[0];
        let mut remaining_titles = TAB_TITLES.iter();
        for section in &sections {
            let mut problems = Vec::new();
            if section.level == 0 {
                if !section.text.trim().is_empty() {
                    problems.push("a heading must follow each marker of tabs".to_owned());
                }
            } else if section.is_tab {
                if section.level != parent.level + 1 || !remaining_titles.any(|title| *title == section.title)
                {
                    let title = &section.title;
                    problems.push(format!(
                        "`{title}` is not a direct subsection in the order {TAB_TITLES:?}"
                    ));
                }
            } else {
                (parent, remaining_titles) = (section, TAB_TITLES.iter());
                if blocks(&section.text).any(|(language, _)| language != "text") {
                    problems.push("code must be in the tab of its language".to_owned());
                }
            }
            let place = format!("{}, {}", page.display(), parent.title);
            errors.extend(problems.iter().map(|problem| format!("{place}: {problem}")));
        }
        if sections.last().is_some_and(|section| section.is_tab) {
            errors.push(format!("{}: `<!-- /tabs -->` is missing", page.display()));
        }
    }
    assert_no_errors(&errors);
}

#[test]
fn page_on_calls_has_code_in_every_language() {
    let sections = sections(&read("coordinator/docs/develop/calls.md"));
    for language in TAB_TITLES {
        let mut tabs = sections.iter().filter(|section| section.is_tab_of(language));
        assert!(tabs.any(|tab| blocks(&tab.text).next().is_some()), "{language}");
    }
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

fn pages_with_tabs() -> Vec<(PathBuf, Vec<Section>)> {
    let mut pages = Vec::new();
    for path in files(&root().join("coordinator/docs/develop"), "md") {
        let page = read(&path);
        if page.contains("\n<!-- tabs -->\n") {
            pages.push((path, sections(&page)));
        }
    }
    pages
}

/// Splits a page at each heading, and at the markers `<!-- tabs -->` and `<!-- /tabs -->`.
fn sections(page: &str) -> Vec<Section> {
    let mut sections = Vec::<Section>::new();
    let (mut is_in_code, mut is_tab) = (false, false);
    for line in page.lines() {
        is_in_code ^= line.starts_with("```");
        let is_marker = matches!(line, "<!-- tabs -->" | "<!-- /tabs -->");
        if is_marker {
            is_tab = line == "<!-- tabs -->";
        }
        if is_marker || (line.starts_with('#') && !is_in_code) {
            let title = line.trim_start_matches('#');
            sections.push(Section {
                level: line.len() - title.len(),
                title: title.trim().to_owned(),
                is_tab,
                text: String::new(),
            });
        } else {
            let section = sections.last_mut().expect("a page begins with its title");
            section.text.extend([line, "\n"]);
        }
    }
    sections
}

/// Returns the language and the contents of each code block.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap())
}

fn unindent(code: &str) -> String {
    Vec::from_iter(code.lines().map(str::trim)).join("\n")
}
