//! Compiles the Lua of the crate `lua-src`, with the string hash of `src/string_hash.h`.

use std::env;
use std::process::{Command, ExitCode};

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
        // The linker sees it before mlua, and would drop the functions that only mlua calls.
        println!("cargo::rustc-link-lib=static:+whole-archive={library}");
    }
    Ok(ExitCode::SUCCESS)
}
