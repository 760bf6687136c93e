//! Records a run of the Raft implementation, event by event and with the reason for each decision.
//!
//! A [`Recorder`] has no influence on the run. [`crate::lab`] shows its data.

mod camera;

#[doc(hidden)]
pub use camera::Camera;
pub use raftkv_record::{
    ClientAnswer, ReadyParts, Recorder, Recording, Trigger, describe_entry, view,
};
#[cfg(feature = "sim")]
pub(crate) use raftkv_record::{LOCK, ready, words};
