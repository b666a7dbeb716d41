//! Determines which backends exist and which of them are healthy.
#![forbid(unsafe_code)]

pub mod discovery;
pub mod facts;
pub mod health;
pub mod proxy_reports;
pub mod single_active;
