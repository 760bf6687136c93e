//! A state for unit tests.

use std::io::{self, Read, Write};

use raftstore::State;

/// Adds numbers up.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sum(f64);

impl State for Sum {
    type Answer = f64;

    fn apply(&mut self, command: &[u8]) -> f64 {
        self.0 += command.len() as f64;
        self.0
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Sum> {
        let mut sum = [0; 8];
        saved.read_exact(&mut sum)?;
        Ok(Sum(f64::from_le_bytes(sum)))
    }
}
