//! `cargo tour` refreshes the excerpts in `docs/tour`, and their line numbers. It then renders
//! the pages in `docs/tour/html`.

use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    if std::env::args_os().len() > 1 {
        eprintln!(
            "cargo tour takes no arguments. It refreshes the excerpts and pages in docs/tour."
        );
        return ExitCode::from(2);
    }

    match refresh(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("tour: {why}");
            ExitCode::FAILURE
        }
    }
}

fn refresh(root: &Path) -> Result<(), String> {
    for page in raftkv_tour::outdated_pages(root)? {
        page.save()?;
        println!("{}", page.changes.join("\n"));
    }
    raftkv_tour::html::save(root)?;
    println!("The excerpts and the rendered pages in docs/tour are up to date.");
    Ok(())
}
