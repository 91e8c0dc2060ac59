//! Checks the layering of `participant/src` and `coordinator/src`: imports point down, and no import cycle
//! crosses a folder.
//!
//! The check reads paths from the source text. It ignores comments and test code, and assumes that the code
//! is formatted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// A module's path from the crate root, such as `["outbox", "relay"]`.
type Module = Vec<String>;

#[test]
fn participant_imports_point_down() {
    let order = "random clock confinement gate panic spawn_on_drop url_parameters admin error ledger risk trace tls access task_lease resource pruning session locks transaction call outbox inbox steps cloudevents kafka rabbitmq actix_web axum grpc reqwest stores metrics agent testing";
    assert_eq!(violations("participant/src", order), BTreeSet::new());
}

#[test]
fn coordinator_imports_point_down() {
    let order = "error_text stderr connection_limit checkpoint log config data_dir listeners security peer_transport status sessions \
                 driver monitor service server";
    assert_eq!(violations("coordinator/src", order), BTreeSet::new());
}

/// `order` lists the top-level modules, lowest first. It is a total order, so it also excludes cycles among them.
fn violations(root: &str, order: &str) -> BTreeSet<String> {
    let mut sources = BTreeMap::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(root);
    read_sources(&root, &[], &mut sources);
    let top_level: BTreeSet<_> = sources.keys().map(|module| module[0].as_str()).collect();
    assert_eq!(top_level, order.split(' ').collect(), "give every module a layer");
    let rank = |module: &Module| order.split(' ').position(|name| name == module[0]);

    let mut found = BTreeSet::new();
    // Imports between two entries of one folder. A subfolder is a single node, and `mod.rs` has the folder's own path.
    let mut edges = BTreeSet::new();
    for (from, code) in &sources {
        for mut to in imports(from, code) {
            while !to.is_empty() && !sources.contains_key(&to) {
                to.pop();
            }
            let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
            let entry = |module: &Module| module[..module.len().min(shared + 1)].to_vec();
            if to.is_empty() {
                found.insert(format!("{} imports through the crate root", from.join("::")));
            } else if rank(&to) > rank(from) {
                found.insert(format!(
                    "{} imports {}, a higher layer",
                    from.join("::"),
                    to.join("::")
                ));
            } else if shared > 0 && *from != to {
                edges.insert((shared, entry(from), entry(&to)));
            }
        }
    }
    let is_folder = |module: &&Module| root.join(module.join("/")).is_dir();
    for folder in sources.keys().filter(is_folder).map(Vec::as_slice) {
        let mut reached = BTreeSet::new();
        let mut pending = vec![folder];
        while let Some(node) = pending.pop() {
            let outgoing = edges
                .iter()
                .filter(|(depth, from, _)| depth + 1 == folder.len() && from == node);
            pending.extend(outgoing.map(|(.., to)| &to[..]).filter(|to| reached.insert(*to)));
        }
        if reached.contains(folder) {
            found.insert(format!("an import cycle crosses {}/", folder.join("/")));
        }
    }
    found
}

/// Collects the code of every module below `folder`, without comments and tests.
fn read_sources(folder: &Path, parent: &[String], sources: &mut BTreeMap<Module, String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if ["lib", "tests"].contains(&name) {
            continue;
        }
        let mut module = parent.to_vec();
        module.extend((name != "mod").then(|| name.to_owned()));
        if path.is_dir() {
            read_sources(&path, &module, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("\nmod tests {").next().unwrap().lines();
            sources.insert(
                module,
                code.map(|line| line.split("//").next().unwrap())
                    .collect::<Vec<_>>()
                    .join(" "),
            );
        }
    }
}

/// Every path in `code`, made absolute, with `{..}` groups expanded. A path that starts with neither `crate` nor `super` is
/// taken as relative to `module`, which finds the imports of a `mod.rs` from its children.
fn imports(module: &Module, code: &str) -> Vec<Module> {
    let spaced = code.replace("::{", " ⟨ ").replace('}', " } ");
    let mut groups: Vec<Module> = Vec::new();
    let mut paths = Vec::new();
    let mut words = spaced
        .split(|c: char| !c.is_alphanumeric() && !"_:⟨}".contains(c))
        .filter(|word| !word.is_empty())
        .peekable();
    while let Some(word) = words.next() {
        let opens_group = words.next_if_eq(&"⟨").is_some();
        if word == "}" {
            groups.pop();
        } else if opens_group || word.contains("::") || !groups.is_empty() {
            let mut path = groups.last().unwrap_or(module).clone();
            for segment in word.split("::") {
                match segment {
                    "crate" => path.clear(),
                    "super" => drop(path.pop()),
                    "self" => {}
                    name => path.push(name.to_owned()),
                }
            }
            if opens_group { &mut groups } else { &mut paths }.push(path);
        }
    }
    paths
}
