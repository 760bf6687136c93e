//! Creates `docs/course.html`: the text of each stage, its stories, and one broken rule.

use std::fs::read_to_string;
use std::path::Path;

use course::source;
use course::stages::{self, Stage};
use pulldown_cmark::{Options, Parser, html};
use serde_json::{Value, json};

use super::live;
use crate::mutants::grader::PlantedGrader;
use crate::mutants::{self, Mutant, PlantedCopy, TextChange};
use crate::record::explain;

/// Creates the page for the workspace at `root`. To break the rules, this builds a copy of the
/// core.
pub fn create(root: &Path) -> Result<String, String> {
    let lists = mutants::lists(root)?;
    let grader = PlantedGrader::build(&PlantedCopy::new(root, &lists)?)?;

    let mut links = String::new();
    let mut sections = String::new();
    for stage in stages::all() {
        let mut bugs = lists.iter().flat_map(|list| &list.mutants);
        let bug = bugs.find(|bug| bug.name == stage.broken_rule);
        let bug = bug.ok_or_else(|| format!("there is no rule {}", stage.broken_rule))?;

        links += &format!("<a href=\"#{0}\">{0}</a>\n", stage.name);
        sections += &format!(
            "<section id=\"{0}\">\n<h2>{0}</h2>\n{1}{2}{3}</section>\n",
            stage.name,
            stories(root, &stage)?,
            text(&stage),
            broken_rule(root, &stage, bug, &grader)?,
        );
    }

    Ok(include_str!("course_page/index.html")
        .replace("/*style*/", include_str!("course_page/style.css"))
        .replace("/*script*/", include_str!("course_page/viewer.js"))
        .replace("{{links}}", &links)
        .replace("{{sections}}", &sections)
        .replace("{{lab}}", &embedded(&super::page(&[], false).into())))
}

fn stories(root: &Path, stage: &Stage) -> Result<String, String> {
    let mut buttons = String::new();
    for story in &stage.stories {
        let path = root.join("tests").join(story).with_extension("txt");
        let title = live::title(&path);
        buttons += &button(&title, &live::watch(&title, &path)?);
    }
    Ok(format!("<h3>Watch it</h3>\n<div class=\"runs\">\n{buttons}</div>\n"))
}

/// Returns the text of a stage, with its table of checks folded.
fn text(stage: &Stage) -> String {
    let markdown = stage.prose();
    let (prose, checks) = markdown.split_at(markdown.find("| check |").unwrap_or(markdown.len()));

    format!(
        "<h3>Write it</h3>\n<pre>cargo course start {} ../mine</pre>\n{}\
         <details><summary>The {} checks of the grader</summary>\n{}</details>\n",
        stage.name,
        render(prose),
        stage.checks.len(),
        render(checks),
    )
}

fn broken_rule(
    root: &Path,
    stage: &Stage,
    bug: &Mutant,
    grader: &PlantedGrader,
) -> Result<String, String> {
    let rejection = grader.grade(std::slice::from_ref(stage), bug)?;
    let rejection = rejection.ok_or_else(|| format!("the grader accepts {}", bug.name))?;
    let is_own =
        |change: &&TextChange| stage.functions.iter().any(|own| own.name == change.function);
    let changes: Vec<&TextChange> = bug.changes.iter().filter(is_own).collect();
    let change = changes.first().ok_or_else(|| format!("{} is in another stage", bug.name))?;

    // The copy contains all bugs behind switches, which would make its code unreadable.
    let mut run = rejection.run;
    for (name, rule) in run["rules"].as_object_mut().into_iter().flatten() {
        if let Some(shipped) = explain::rule(name) {
            *rule = shipped;
        }
    }
    run["rules"]["course"]["place"] = format!("{}, {}", change.file, change.function).into();
    run["rules"]["course"]["code"] = changed_function(root, change)?;

    let says =
        bug.says.split_once(": ").filter(|_| bug.is_rule).map_or(&*bug.says, |(_, says)| says);
    Ok(format!(
        "<h3>Break it</h3>\n<p>{} {}.</p>\n{}<pre class=\"verdict\">{}</pre>\n<div class=\"runs\">\n{}</div>\n",
        if bug.is_rule { "This change breaks the rule that" } else { "With this change," },
        escape(says),
        changes.iter().map(|change| difference(change)).collect::<String>(),
        escape(&rejection.text.replace("\n        ", "\n")),
        button("The run that fails", &run),
    ))
}

fn difference(change: &TextChange) -> String {
    let lines = |tag: &str, sign: char, code: &str| -> String {
        code.lines().map(|line| format!("<{tag}>{sign} {}</{tag}>", escape(line))).collect()
    };
    let (old, new) = (lines("del", '−', &change.find), lines("ins", '+', &change.replace));
    format!("<pre><i>in {}</i>{old}{new}</pre>\n", change.function)
}

/// Returns the numbered lines of a function after a change, with the new ones marked.
fn changed_function(root: &Path, change: &TextChange) -> Result<Value, String> {
    let missing = || format!("{} has no {}", change.file, change.function);
    let mut text = read_to_string(root.join(&change.file)).map_err(|_| missing())?;
    let body = source::find(&text, &change.function).ok_or_else(missing)?.body;
    let start = body.start + text[body].find(&change.find).ok_or_else(missing)?;

    let first = text[..start].lines().count();
    let line = text.lines().nth(first - 1).unwrap_or_default();
    let indent = &line[..line.len() - line.trim_start().len()];
    let new = match change.replace.as_str() {
        "" => format!("// {}", change.find),
        new => new.replace('\n', &format!("\n{indent}")),
    };
    text.replace_range(start..start + change.find.len(), &new);

    let changed = first..first + new.lines().count();
    let range = source::find(&text, &change.function).ok_or_else(missing)?.lines;
    let lines = (1..).zip(text.lines()).filter(|(number, _)| range.contains(number));
    Ok(lines.map(|(number, line)| json!([number, line, changed.contains(&number)])).collect())
}

/// Returns a button that opens a run in the lab, followed by that run.
fn button(title: &str, run: &Value) -> String {
    format!(
        "<button type=\"button\" class=\"run\"><span>{}</span></button>\n<script type=\"application/json\">{}</script>\n",
        escape(title),
        embedded(run),
    )
}

/// Returns JSON that can't end a script element.
fn embedded(value: &Value) -> String {
    value.to_string().replace('<', "\\u003c")
}

fn render(markdown: &str) -> String {
    let mut rendered = String::new();
    html::push_html(&mut rendered, Parser::new_ext(markdown, Options::ENABLE_TABLES));
    // Links are relative to `tests/course`, and the page is in `docs`.
    rendered.replace("href=\"../../", "href=\"../")
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
