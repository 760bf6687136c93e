//! A checkout works under any name, and with any settings of Git.

use std::fs;

use crate::root;

/// Tools such as `make` split a variable at spaces, and interpret other characters.
#[test]
fn no_variable_of_the_build_has_the_path_of_the_checkout() {
    let config = fs::read_to_string(root().join(".cargo/config.toml")).unwrap();
    assert!(!config.replace(' ', "").contains("relative=true"));
}

#[test]
fn git_keeps_the_line_ends() {
    let attributes = fs::read_to_string(root().join(".gitattributes")).unwrap();
    assert!(attributes.lines().any(|line| line == "* text=auto eol=lf"));
}
