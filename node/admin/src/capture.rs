//! Defines the requests with which a client starts a packet capture and reads its packets.
//!
//! The client reads each director's packets separately. A director ends a capture that has not been read for
//! [`CAPTURE_LEASE_MS`].

use std::ops::RangeInclusive;

use holdfast_schema::inspect::CaptureStage;
use serde::{Deserialize, Serialize};

use super::{Blob, MissingDirector};

/// The time after which a director ends a capture that is no longer read.
pub const CAPTURE_LEASE_MS: u64 = 10_000;
/// The maximum duration of a capture.
pub const MAX_CAPTURE_MS: u32 = 3_600_000;
/// The permitted numbers of bytes to keep of each frame.
pub const SNAP_LENGTHS: RangeInclusive<u32> = 64..=16_384;

/// The packets to capture.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CaptureSpec {
    /// The filter, such as `host 192.0.2.7 and port 443`.
    pub filter: String,
    /// The number of bytes to keep of each frame.
    #[cfg_attr(test, schemars(range(min = *SNAP_LENGTHS.start(), max = *SNAP_LENGTHS.end())))]
    pub snap_length: u32,
    /// The time after which the capture ends.
    #[cfg_attr(test, schemars(range(min = 1, max = MAX_CAPTURE_MS)))]
    pub duration_ms: u32,
}

/// Request to start a capture.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CaptureRequest {
    /// The packets to capture.
    pub spec: CaptureSpec,
    /// The names of the directors. An empty list selects all directors.
    #[serde(default)]
    pub directors: Vec<String>,
}

/// A capture that runs on at least one director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CaptureStarted {
    /// The capture's ID.
    pub id: u32,
    /// The directors that capture.
    pub directors: Vec<String>,
    /// The selected directors that do not capture.
    pub missing: Vec<MissingDirector>,
}

/// What happens to a capture before its packets are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum CaptureStep {
    /// The capture continues.
    Continue,
    /// The capture ends. The packets that it has buffered can still be read.
    Finish,
    /// The capture ends, and its buffered packets are discarded.
    Abort,
}

/// Request for the next packets of one director.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CaptureRead {
    /// The capture's ID.
    pub id: u32,
    /// The director's name.
    pub director: String,
    /// Whether the capture continues.
    pub step: CaptureStep,
}

/// A captured frame.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CapturedPacket {
    /// The Unix time on the director's clock, in nanoseconds.
    pub time_ns: u64,
    /// The point of capture.
    pub stage: CaptureStage,
    /// The frame's full length.
    pub length: u32,
    /// The frame, up to the snap length.
    pub bytes: Blob,
    /// The packet's session or drop reason.
    pub comment: String,
}

/// The next packets of one director.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CaptureBatch {
    /// The packets, oldest first.
    pub packets: Vec<CapturedPacket>,
    /// Whether more packets are buffered.
    pub more: bool,
    /// Whether the capture has ended and this is its last batch.
    pub ended: bool,
    /// The Unix time up to which the director has delivered its packets, in nanoseconds.
    pub complete_until_ns: u64,
    /// The number of matching packets that did not fit in the capture's buffer since the start.
    pub lost: u64,
    /// The number of packets that the XDP program has dropped since the start, matching or not. They are not captured.
    pub dropped_in_xdp: u64,
}
