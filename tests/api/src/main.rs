//! Prints the library's public API, one item per line. The argument is the directory with the rustdoc JSON.

use std::collections::{BTreeMap, HashSet};
use std::error::Error;
use std::path::{Path, PathBuf};

use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let directory = PathBuf::from(std::env::args_os().nth(1).ok_or("expected a directory")?);
    let library = directory.join("synod.json");
    print_items(&library)?;

    // The JSON only names an item that is re-exported from another crate. Its members are in that crate's file.
    let library = read(&library)?;
    let mut reexports = BTreeMap::<&str, Vec<&Value>>::new();
    for (_, item) in entries(&library["index"]) {
        let path = &library["paths"][item["inner"]["use"]["id"].to_string()]["path"];
        if let Some(name) = path[0].as_str().filter(|name| name.starts_with("synod_")) {
            reexports.entry(name).or_default().push(path);
        }
    }
    for (name, paths) in reexports {
        let mut source = read(&directory.join(format!("{name}.json")))?;
        let ids = entries(&source["paths"]).filter(|(_, item)| paths.contains(&&item["path"]));
        let ids = ids.map(|(id, _)| id.parse()).collect::<serde_json::Result<_>>()?;
        let root = source["root"].to_string();
        source["index"][root]["inner"]["module"]["items"] = Value::Array(ids);
        let reduced = directory.join(format!("{name}.reexported.json"));
        std::fs::write(&reduced, source.to_string())?;
        print_items(&reduced)?;
    }
    Ok(())
}

/// Prints the items of a crate, without the methods of trait implementations, which their trait determines.
fn print_items(json: &Path) -> Result<()> {
    let api = public_api::Builder::from_rustdoc_json(json)
        .omit_blanket_impls(true)
        .omit_auto_trait_impls(true)
        .build()?;
    let mut trait_impls = HashSet::new();
    for item in api.items() {
        let line = item.to_string();
        if line.starts_with("impl") && line.contains(" for ") {
            trait_impls.insert(item.id());
        }
        if !(line.contains("fn ") && item.parent_id().is_some_and(|id| trait_impls.contains(&id))) {
            println!("{line}");
        }
    }
    Ok(())
}

fn read(json: &Path) -> Result<Value> {
    let bytes = std::fs::read(json).map_err(|error| format!("cannot read {}: {error}", json.display()))?;
    Ok(serde_json::from_slice(&bytes)?)
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
