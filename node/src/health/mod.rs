//! Health of backends: every director checks, the control leader judges, all apply the same version.
//!
//! [`check`] does one check, [`reach`] one that goes the way of clients' packets, and [`answer`] reads what came (pure), [`judge`] counts successes and failures of
//! one backend (pure), [`runner`] checks all of them as fast as [`pace`] allows (pure), [`aggregate`] makes
//! versions out of reports (pure), and [`service`] exchanges reports and versions with the other directors.
//! [`proxy`] decides which checks send a PROXY header (pure).

pub mod aggregate;
pub mod answer;
pub mod check;
pub mod judge;
pub mod pace;
pub mod proxy;
pub mod reach;
pub mod runner;
pub mod service;
