//! Follows re-exports into other crates of the workspace, which rustdoc's JSON doesn't do.
//!
//! The result describes the crate as if it had declared each item where it exports it.

use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::fs;
use std::path::Path;

use rustdoc_types::{Crate, FORMAT_VERSION, Id, Item, ItemEnum, ItemKind, ItemSummary};
use serde_json::Value;

/// Reads a crate, and merges it with those beside it from which it re-exports.
pub(crate) fn link(json: &Path) -> Result<Crate, Box<dyn Error>> {
    let mut ids = SharedIds::default();
    let mut krate = ids.read(json)?;

    let mut merged = BTreeSet::from([json.to_owned()]);
    loop {
        let foreign = krate.index.values().filter_map(target);
        let mut foreign = foreign.filter(|id| !krate.index.contains_key(id));
        let source = foreign.find_map(|id| {
            let path = &krate.paths.get(&id)?.path;
            let file = json.with_file_name(format!("{}.json", path[0]));
            file.exists().then(|| (file, path.join("::")))
        });
        let Some((file, path)) = source else { break };
        if !merged.insert(file.clone()) {
            return Err(format!("{path} is re-exported, but {} lacks it", file.display()).into());
        }

        let other = ids.read(&file)?;
        krate.index.extend(other.index);
        krate.paths.extend(other.paths);
    }

    let modules = krate.index.values().filter(|item| matches!(item.inner, ItemEnum::Module(_)));
    let modules: Vec<_> = modules.map(|item| (item.id, exports(&krate, item.id, &[]))).collect();
    for (id, items) in modules {
        if let Some(Item { inner: ItemEnum::Module(module), .. }) = krate.index.get_mut(&id) {
            module.items = items;
        }
    }
    Ok(krate)
}

/// Returns what a `use` refers to.
fn target(item: &Item) -> Option<Id> {
    if let ItemEnum::Use(import) = &item.inner { import.id } else { None }
}

/// Returns the items of a module, with globs expanded. A `use` only remains if it renames its
/// target or leaves the workspace. That way, signatures never show an alias of a type.
fn exports(krate: &Crate, module: Id, enclosing: &[Id]) -> Vec<Id> {
    let ItemEnum::Module(of) = &krate.index[&module].inner else { return Vec::new() };
    if enclosing.contains(&module) {
        return Vec::new();
    }

    let mut named = Vec::new();
    let mut globbed = Vec::new();
    for id in &of.items {
        let item = &krate.index[id];
        match (&item.inner, target(item).and_then(|id| krate.index.get(&id))) {
            (ItemEnum::Use(import), Some(used)) if import.is_glob => match used.inner {
                ItemEnum::Module(_) => {
                    globbed.extend(exports(krate, used.id, &[enclosing, &[module]].concat()));
                }
                _ => named.push(*id),
            },
            (ItemEnum::Use(import), Some(used)) if used.name.as_ref() == Some(&import.name) => {
                named.push(used.id);
            }
            _ => named.push(*id),
        }
    }

    // A named item shadows one from a glob.
    let taken: BTreeSet<_> = named.iter().map(|id| binding(krate, id)).collect();
    named.extend(globbed.into_iter().filter(|id| !taken.contains(&binding(krate, id))));
    named
}

/// Returns the name of an exported item, and whether it's a value. Values have their own namespace.
fn binding<'a>(krate: &'a Crate, id: &Id) -> (Option<&'a String>, bool) {
    let item = &krate.index[id];
    let name = match &item.inner {
        ItemEnum::Use(import) => Some(&import.name),
        _ => item.name.as_ref(),
    };
    let declared = &target(item).and_then(|id| krate.index.get(&id)).unwrap_or(item).inner;
    let is_value =
        matches!(declared, ItemEnum::Function(_) | ItemEnum::Constant { .. } | ItemEnum::Static(_));
    (name, is_value)
}

/// Gives an item the same id in all crates. Each file of rustdoc has its own numbering.
#[derive(Default)]
struct SharedIds(HashMap<Identity, u32>);

#[derive(PartialEq, Eq, Hash)]
enum Identity {
    /// Where the item is declared.
    Path(Vec<String>, ItemKind),
    /// The crate and the old id of an item without a path, such as an `impl`.
    Local(String, Id),
}

impl SharedIds {
    fn read(&mut self, json: &Path) -> Result<Crate, Box<dyn Error>> {
        let mut value: Value = serde_json::from_slice(&fs::read(json)?)?;
        let format = &value["format_version"];
        if *format != FORMAT_VERSION {
            let advice = "update the dependencies of api-check";
            return Err(format!("format {format} is unknown; {advice}").into());
        }

        let paths: HashMap<Id, ItemSummary> = serde_json::from_value(value["paths"].clone())?;
        let mut shared = |id: Id| {
            let identity = match paths.get(&id) {
                Some(summary) => Identity::Path(summary.path.clone(), summary.kind),
                None => Identity::Local(json.display().to_string(), id),
            };
            let next = self.0.len() as u32;
            Id(*self.0.entry(identity).or_insert(next))
        };
        renumber(&mut value["root"], &mut shared);
        renumber(&mut value["index"], &mut shared);

        let mut krate: Crate = serde_json::from_value(value)?;
        krate.index = krate.index.into_values().map(|item| (item.id, item)).collect();
        krate.paths = krate.paths.into_iter().map(|(id, summary)| (shared(id), summary)).collect();
        Ok(krate)
    }
}

/// Replaces the ids in an item. They are all of its numbers, except for those in three fields.
fn renumber(value: &mut Value, shared: &mut impl FnMut(Id) -> Id) {
    match value {
        Value::Number(number) => {
            let id = number.as_u64().and_then(|id| id.try_into().ok()).expect("ids have 32 bits");
            *value = shared(Id(id)).0.into();
        }
        Value::Array(values) => values.iter_mut().for_each(|value| renumber(value, shared)),
        Value::Object(fields) => fields
            .iter_mut()
            .filter(|(name, _)| !matches!(name.as_str(), "crate_id" | "span" | "attrs"))
            .for_each(|(_, value)| renumber(value, shared)),
        _ => {}
    }
}
