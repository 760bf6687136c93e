//! Compiles the Lua of the crate `lua-src`, with the string hash of `src/string_hash.h`.
//!
//! The linker sees this library first, and so takes nothing from the one that mlua compiles.
//! Turning that one off would break programs that ask for mlua's feature `vendored` themselves.

use std::process::{Command, ExitCode};
use std::{env, fs};

/// `lua.h` includes the file that `LUA_USER_H` names. The path is relative, since flags are split
/// at spaces.
const FLAGS: &str = "-Isrc -DLUA_USER_H=<string_hash.h>";

fn main() -> std::io::Result<ExitCode> {
    // `lua-src` only takes flags from the environment, which safe code can only set for a child.
    let flags = env::var("CFLAGS").unwrap_or_default();
    if !flags.ends_with(FLAGS) {
        let mut child = Command::new(env::current_exe()?);
        let status = child.env("CFLAGS", format!("{flags} {FLAGS}")).status()?;
        return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }

    let lua = lua_src::Build::new().build(lua_src::Lua51);
    println!("cargo::rerun-if-changed=src/string_hash.h");
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    for library in lua.libs() {
        // mlua's has the same name, and is on the search path too.
        let path = |prefix: &str| lua.lib_dir().join(format!("lib{prefix}{library}.a"));
        fs::rename(path(""), path("kv-"))?;
        println!("cargo::rustc-link-lib=static:+whole-archive=kv-{library}");
    }
    Ok(ExitCode::SUCCESS)
}
