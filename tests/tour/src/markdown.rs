//! Renders Markdown, for the pages of the tour and of the course.

use pulldown_cmark::{CodeBlockKind, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html};

use crate::colours;

/// The style sheet for the result of [`render`], inside of `main` and beside a `nav`.
pub const STYLE: &str = include_str!("prose.css");

/// What becomes of the headings of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Headings {
    /// The text is a whole page, and links can lead to its headings.
    Anchored,
    /// The text is one of several on a page, so its headings are one level lower.
    Lowered,
}

/// A heading of a text.
#[derive(Debug)]
pub struct Heading {
    pub(crate) level: HeadingLevel,
    pub(crate) title: String,
    /// The same that GitHub gives to it.
    pub anchor: String,
}

/// Renders a text as HTML. `relocate` returns the new address of each link and picture.
pub fn render(text: &str, how: Headings, mut relocate: impl FnMut(&str) -> String) -> String {
    let mut anchors = headings(text).into_iter().map(|heading| heading.anchor);
    let mut is_rust = false;
    // The lines of the excerpt that follows.
    let mut excerpt = None;

    let events = parse(text).map(|mut event| {
        match &mut event {
            Event::Start(Tag::Heading { level, .. }) | Event::End(TagEnd::Heading(level))
                if how == Headings::Lowered =>
            {
                *level = HeadingLevel::try_from(*level as usize + 1).unwrap_or(*level);
            }
            Event::Start(Tag::Heading { id, .. }) => *id = anchors.next().map(Into::into),
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                *dest_url = relocate(dest_url).into();
            }
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) => {
                is_rust = language.starts_with("rust");
            }
            Event::End(TagEnd::CodeBlock) => is_rust = false,
            Event::Text(code) if is_rust => {
                let code = colours::rust(code);
                let Some(lines) = excerpt.take() else { return Event::Html(code.into()) };
                return Event::Html(
                    format!("<span class=\"numbers\">{lines}</span><span>{code}</span>").into(),
                );
            }
            Event::Text(caption) if let Some(lines) = line_numbers(caption) => {
                excerpt = Some(lines);
            }
            _ => {}
        }
        event
    });

    let mut rendered = String::new();
    html::push_html(&mut rendered, events);
    rendered
}

/// Returns each number that a caption such as `log.rs, lines 5–9` stands for, on a line of its own.
fn line_numbers(caption: &str) -> Option<String> {
    let (first, last) = caption.split_once(".rs, lines ")?.1.split_once('–')?;
    let lines = first.parse::<u32>().ok()?..=last.parse().ok()?;
    Some(Vec::from_iter(lines.map(|line| line.to_string())).join("\n"))
}

/// Returns the headings of a text, in order.
#[must_use]
pub fn headings(text: &str) -> Vec<Heading> {
    let mut found: Vec<Heading> = Vec::new();
    let mut title = String::new();
    for event in parse(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => title.clear(),
            Event::Text(words) | Event::Code(words) => title.push_str(&words),
            Event::End(TagEnd::Heading(level)) => {
                let mut plain = title.to_lowercase().replace(' ', "-");
                plain.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');

                let numbered = (1..).map(|repeat| format!("{plain}-{repeat}"));
                let mut choices = [plain.clone()].into_iter().chain(numbered);
                let anchor = choices.find(|anchor| found.iter().all(|it| it.anchor != *anchor));
                found.extend(anchor.map(|anchor| Heading { level, title: title.clone(), anchor }));
            }
            _ => {}
        }
    }
    found
}

/// Returns the addresses of the links in a text.
pub(crate) fn links(text: &str) -> impl Iterator<Item = String> {
    parse(text).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. }) => Some(dest_url.into_string()),
        _ => None,
    })
}

/// Adds anchors to the links whose text begins with code. `anchor_of` gets the address and that code.
pub(crate) fn with_anchors(text: &str, anchor_of: impl Fn(&str, &str) -> Option<String>) -> String {
    let events = Vec::from_iter(parse(text).into_offset_iter());
    let mut anchored = text.to_owned();
    // Going backwards keeps the remaining offsets valid.
    for pair in events.windows(2).rev() {
        if let [(Event::Start(Tag::Link { dest_url, .. }), link), (Event::Code(code), _)] = pair
            && text[link.clone()].ends_with(&format!("({dest_url})"))
            && let Some(anchor) = anchor_of(dest_url, code)
        {
            anchored.insert_str(link.end - 1, &anchor);
        }
    }
    anchored
}

/// Returns text as the contents of an element.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

fn parse(text: &str) -> Parser<'_> {
    Parser::new_ext(text, Options::ENABLE_TABLES)
}
