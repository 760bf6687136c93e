//! `api-check JSON` lists the public items in rustdoc's JSON. `api-check JSON LISTING...` fails if
//! they break a program that was written against one of those listings.
//!
//! The lines come from the `public-api` crate, and all of them must remain. Further lines state
//! what an addition can break: the members of exhaustive types, and the required items of traits.

mod link;

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::{env, fs};

use public_api::PublicItem;
use public_api::tokens::Token;
use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum, StructKind, VariantKind};

/// Programs can't name these traits on a stable toolchain.
const UNSTABLE: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];

/// Marks the lines whose list may shrink.
const REQUIRES: &str = " requires only:";

/// A module of this name in the root of a crate promises nothing, except through re-exports.
const INTERNAL: &str = "internal";

/// Crates of the workspace share some methods that aren't for users. Their docs, or those of their
/// `impl`, say so with these words.
const NO_PROMISE: &str = "any release may remove this";

/// Parameters that have become generic. `kv/tests/signatures.rs` has the compiler check each use.
const WIDENED: [(&str, &str); 1] = [("&[RunningStore]", "&[impl LocalStore]")];

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let json = env::args().nth(1).ok_or("usage: api-check JSON [LISTING...]")?;
    let is_saving = env::args().len() == 2;
    let current = list(Path::new(&json), is_saving).map_err(|error| format!("{json}: {error}"))?;
    if is_saving {
        current.iter().for_each(|line| println!("{line}"));
    }

    let mut status = ExitCode::SUCCESS;
    for path in env::args().skip(2) {
        let released = fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))?;
        if released.is_empty() {
            return Err(format!("{path} is empty").into());
        }
        let broken: Vec<_> = released.lines().filter(|line| !holds(line, &current)).collect();
        broken.iter().for_each(|line| println!("no longer true: {line}"));
        println!("{path}: {} of {} lines broken", broken.len(), released.lines().count());
        if !broken.is_empty() {
            status = ExitCode::FAILURE;
        }
    }
    Ok(status)
}

/// Returns whether a line of a release is still true.
fn holds(line: &str, current: &BTreeSet<String>) -> bool {
    let Some((name, required)) = line.split_once(REQUIRES) else {
        return current.contains(line)
            || current.contains(&line.replacen("pub fn ", "pub const fn ", 1))
            || WIDENED.iter().any(|(old, new)| {
                line.starts_with("pub fn Load::") && current.contains(&line.replace(old, new))
            })
            || current.iter().any(|other| without_private_tuple(other) == Some(line));
    };
    let was_required = |item| required.split_whitespace().any(|known| known == item);
    let mut traits = current.iter().filter_map(|line| line.split_once(REQUIRES));
    traits.any(|(other, items)| other == name && items.split_whitespace().all(was_required))
}

/// Returns the declaration of a tuple struct without its fields, if all of them are private.
/// Programs can't tell it from a struct whose private fields have names.
fn without_private_tuple(line: &str) -> Option<&str> {
    let (head, fields) = line.strip_suffix(')')?.rsplit_once('(')?;
    (head.contains("pub struct ") && fields.split(", ").all(|field| field == "_")).then_some(head)
}

fn list(json: &Path, is_saving: bool) -> Result<BTreeSet<String>, Box<dyn Error>> {
    let mut krate = link::link(json)?;

    // A crate that is re-exported as a whole brings its `internal` along. That makes no new promise,
    // but the lines that earlier listings have of it are still checked.
    let roots = krate.index.values().filter(|it| is_saving && is_root(it) || it.id == krate.root);
    for mut root in roots.cloned().collect::<Vec<_>>() {
        if let ItemEnum::Module(module) = &mut root.inner {
            module.items.retain(|id| krate.index[id].name.as_deref() != Some(INTERNAL));
        }
        krate.index.insert(root.id, root);
    }

    // `public-api` only reads files.
    let linked = json.with_extension("linked");
    fs::write(&linked, serde_json::to_vec(&krate)?)?;
    let api = public_api::Builder::from_rustdoc_json(linked).omit_blanket_impls(true).build()?;

    let mut lines = BTreeSet::new();
    for public in api.items() {
        let item = &krate.index[&public.id()];
        let parent = public.parent_id().map(|id| &krate.index[&id]);
        let mut docs = [Some(item), parent].into_iter().flatten().flat_map(|it| &it.docs);
        let parent = parent.map(|it| &it.inner);
        if docs.any(|it| it.contains(NO_PROMISE)) || !is_promise(&item.inner, parent) {
            continue;
        }

        let is_member = matches!(item.inner, ItemEnum::Impl(_))
            || !matches!(parent, None | Some(ItemEnum::Module(_) | ItemEnum::Use(_)));
        let mut line = render(public, !is_member);
        if matches!(&item.inner, ItemEnum::Impl(block) if block.is_synthetic) {
            // The bounds of auto traits follow the order of private fields.
            line.truncate(line.find(" where ").unwrap_or(line.len()));
        }
        lines.extend(limits(item, &krate).iter().map(|limit| format!("{line}{limit}")));
        lines.insert(line);
    }
    Ok(lines)
}

fn is_root(item: &Item) -> bool {
    matches!(&item.inner, ItemEnum::Module(module) if module.is_crate)
}

/// Returns false for items that no program can rely on, or that follow from another line.
fn is_promise(item: &ItemEnum, parent: Option<&ItemEnum>) -> bool {
    match (item, parent) {
        (ItemEnum::Impl(block), _) => {
            let is_unstable = |path: &str| UNSTABLE.iter().any(|name| path.ends_with(name));
            !block.is_negative && !block.trait_.as_ref().is_some_and(|of| is_unstable(&of.path))
        }
        (ItemEnum::Function(_), Some(ItemEnum::Impl(block))) => block.trait_.is_none(),
        _ => true,
    }
}

/// Returns the declaration without modules, since a type may move if it leaves a re-export behind.
/// With `keeps_path`, the item's own path stays whole.
fn render(item: &PublicItem, mut keeps_path: bool) -> String {
    let mut line = String::new();
    let mut tokens = item.tokens().map(Token::text).peekable();
    while let Some(text) = tokens.next() {
        let is_prefix = tokens.peek() == Some(&"::");
        if is_prefix && !keeps_path && text.starts_with(char::is_lowercase) {
            tokens.next();
            continue;
        }
        keeps_path &= is_prefix || !line.ends_with("::");
        line += text;
    }
    line
}

/// Describes what must not be added to an item.
fn limits(item: &Item, krate: &Crate) -> Vec<String> {
    let names = |ids: &[Id]| -> String {
        let names: BTreeSet<_> = ids.iter().flat_map(|id| &krate.index[id].name).collect();
        names.iter().map(|name| format!(" {name}")).collect()
    };
    let exactly = |ids: &[Id]| vec![format!(" has exactly:{}", names(ids))];
    let is_required = |id: &Id| match &krate.index[id].inner {
        ItemEnum::Function(function) => !function.has_body,
        ItemEnum::AssocConst { value, .. } => value.is_none(),
        _ => true,
    };

    // The fields of tuples are part of the declaration.
    match &item.inner {
        _ if item.attrs.contains(&Attribute::NonExhaustive) => Vec::new(),
        ItemEnum::Enum(of) => exactly(&of.variants),
        ItemEnum::Struct(of) => match &of.kind {
            StructKind::Unit => exactly(&[]),
            StructKind::Plain { fields, has_stripped_fields: false } => exactly(fields),
            _ => Vec::new(),
        },
        ItemEnum::Variant(of) => match &of.kind {
            VariantKind::Plain => vec![" has no fields".to_owned()],
            VariantKind::Struct { fields, .. } => exactly(fields),
            VariantKind::Tuple(_) => Vec::new(),
        },
        ItemEnum::Trait(of) => {
            let required: Vec<Id> = of.items.iter().copied().filter(is_required).collect();
            let mut limits = vec![format!("{REQUIRES}{}", names(&required))];
            limits.extend(of.is_dyn_compatible.then(|| " is dyn compatible".to_owned()));
            limits
        }
        _ => Vec::new(),
    }
}
