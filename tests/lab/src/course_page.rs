//! Creates `docs/course.html`: the text of each stage, its stories, and one broken rule.

use std::fs::read_to_string;
use std::path::Path;

use course::stages::{self, Stage};
use raftkv_source as source;
use raftkv_tour::html::name_of;
use raftkv_tour::markdown::{self, Headings, escape};
use serde_json::{Value, json};

use crate::mutants::PlantedCopy;
use crate::mutants::grader::PlantedGrader;
use harness::lab::live;
use raftkv_source::mutants::{self, Mutant, TextChange};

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
            "<section id=\"{0}\">\n<h2>{0}</h2>\n{1}{2}</section>\n",
            stage.name,
            text(&stage, &stories(root, &stage)?)?,
            broken_rule(root, &stage, bug, &grader)?,
        );
    }

    Ok(include_str!("course_page/index.html")
        .replace("/*style*/", &[markdown::STYLE, include_str!("course_page/style.css")].concat())
        .replace("/*script*/", include_str!("course_page/viewer.js"))
        .replace("{{links}}", &links)
        .replace("{{sections}}", &sections)
        .replace("{{lab}}", &embedded(&harness::lab::page(&[], false).into())))
}

fn stories(root: &Path, stage: &Stage) -> Result<String, String> {
    let mut rows = String::from("<h3>Watch it</h3>\n");
    for story in &stage.stories {
        let path = root.join("tests").join(story).with_extension("txt");
        let title = live::title(&path);
        let link = format!("<a href=\"lab.html#story={story}\">Interfere in the lab</a>");
        rows += &row(&title, live::watch(&title, &path)?, &link);
    }
    Ok(rows)
}

/// Returns the text of a stage, with `stories` after the idea, and its table of checks folded.
fn text(stage: &Stage, stories: &str) -> Result<String, String> {
    let (name, markdown) = (stage.name, stage.prose());
    let lacks = |heading: &str| format!("the text of {name} lacks the heading \"## {heading}\"");
    let (list, rest) = markdown.split_once("\n## The idea\n").ok_or_else(|| lacks("The idea"))?;
    let (idea, rest) = rest.split_once("\n## Your task\n").ok_or_else(|| lacks("Your task"))?;
    let (task, checks) = rest.split_once("\n## Checks\n").ok_or_else(|| lacks("Checks"))?;

    let mut commands = format!("cargo course start {name} ../mine");
    if stages::all()[0].name != name {
        commands =
            format!("cargo course next {name}<i># Or, if you have no copy yet:</i>{commands}");
    }

    let [list, idea, task, checks] = [list, idea, task, checks].map(render);
    Ok(format!(
        "<h3>The idea</h3>\n{idea}{stories}\
         <h3>Your task</h3>\n<pre>{commands}</pre>\n{list}{task}\
         <details class=\"checks\"><summary>The {} checks of the grader</summary>\n{checks}</details>\n",
        stage.checks.len(),
    ))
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
        if let Some(shipped) = raftkv_record::rules::rule(name) {
            *rule = shipped;
        }
    }
    run["rules"]["course"]["place"] = format!("{}, {}", change.file, change.function).into();
    run["rules"]["course"]["code"] = changed_function(root, change)?;

    let says =
        bug.says.split_once(": ").filter(|_| bug.is_rule).map_or(&*bug.says, |(_, says)| says);
    let link = format!("<a href=\"lab.html#off={}\">Switch the rule off in the lab</a>", bug.name);
    Ok(format!(
        "<h3>Break it</h3>\n<p>{} {}. The grader then says:</p>\n<pre class=\"verdict\">{}</pre>\n{}\
         <details><summary>The change: this gives away part of the solution</summary>\n{}</details>\n",
        if bug.is_rule { "A small change breaks the rule that" } else { "After a small change," },
        escape(says),
        escape(&rejection.text.replace("\n        ", "\n")),
        row("The run that fails", run, if bug.is_rule { &link } else { "" }),
        changes.iter().map(|change| difference(change)).collect::<String>(),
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

/// Returns a button that replays a run, followed by that run and a link to the live page.
fn row(title: &str, mut run: Value, link: &str) -> String {
    run["folds_code"] = true.into();
    format!(
        "<p class=\"runs\"><button type=\"button\" class=\"run\"><span>{}</span></button>\n\
         <script type=\"application/json\">{}</script>\n{link}</p>\n",
        escape(title),
        embedded(&run),
    )
}

/// Returns JSON that can't end a script element.
fn embedded(value: &Value) -> String {
    value.to_string().replace('<', "\\u003c")
}

/// Renders a part of a stage's text, with its headings one level lower.
fn render(text: &str) -> String {
    markdown::render(text, Headings::Lowered, relocated)
}

/// Turns a link in `tests/course/stages` into one for the page, which is in `docs`.
fn relocated(link: &str) -> String {
    let (file, anchor) = link.split_at(link.find('#').unwrap_or(link.len()));
    if let Some(Ok(stage)) = file.strip_suffix(".md").map(stages::by_name) {
        format!("#{}", stage.name)
    } else if let Some(path) = file.strip_prefix("../../../")
        && path.starts_with("docs/tour/")
    {
        format!("tour/html/{}{anchor}", name_of(path))
    } else if file.is_empty() || file.contains("://") {
        link.to_owned()
    } else {
        format!("../tests/course/stages/{link}")
    }
}
