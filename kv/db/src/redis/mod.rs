//! Redis's commands, as far as they need no connection. The server and scripts share them.
//!
//! ```text
//! GET k ─► table ─► strings::get ─► Op::Get ─► … ─► OpResult::Value ─► reply ─► $1 v
//!                        └─────────── Shape::Value ──────────────────────┘
//! ```
//!
//! | module | job |
//! |---|---|
//! | `resp` | the protocol |
//! | `unsupported` | the commands that only Redis has, and why |
//! | `arguments` | reading arguments, and their errors |
//! | `float` | the arithmetic of `INCRBYFLOAT` |
//! | `reply` | results as replies |
//! | `expiry`, `strings` | the operations of each command |
//! | `table` | all commands |
//! | `script` | running scripts on a copy of their keys |
//! | `interpreter` | connects Lua to the commands |

pub mod arguments;
mod expiry;
mod float;
#[cfg(feature = "lua")]
mod interpreter;
pub mod reply;
pub mod resp;
pub mod script;
mod strings;
pub mod table;
mod unsupported;

use self::script::Interpreter;

impl Interpreter {
    /// Runs scripts in Lua, with Redis's commands, on whichever thread has read their keys.
    /// That suits a simulation. Without the feature `lua`, all scripts fail.
    #[must_use]
    pub fn lua() -> Interpreter {
        Interpreter {
            #[cfg(feature = "lua")]
            evaluate: interpreter::evaluate,
            ..Interpreter::default()
        }
    }
}

#[cfg(feature = "lua")]
pub use self::interpreter::compiles;

/// Without Lua, no script compiles.
#[cfg(not(feature = "lua"))]
#[must_use]
pub fn compiles(_: &bytes::Bytes) -> bool {
    false
}
