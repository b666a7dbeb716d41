//! Provides the operations that the commands and the console share. They neither print nor render.

pub mod certificate_files;
pub mod coverage;
pub mod drift;
pub mod edit;
pub mod effects;
pub mod problems;
pub mod rates;
pub mod readiness;
pub mod servers;
pub mod site;
