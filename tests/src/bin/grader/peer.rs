//! The checks of the peer stage.

use crate::verdict::Check;

pub(crate) const CHECKS: &[(&str, Check)] = &[];
