//! How results are shown: statistics, tables and charts. Nothing here measures.

pub(crate) mod changes;
pub(crate) mod chart;
pub mod cost;
pub mod headline;
pub mod ladder;
pub(crate) mod service;
#[cfg(feature = "store")]
pub(crate) mod stages;
pub(crate) mod statistics;
pub(crate) mod table;
pub(crate) mod text;
pub(crate) mod timeline;
