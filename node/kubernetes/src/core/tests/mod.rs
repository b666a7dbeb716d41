//! Runs the reconciler against models of the API server and of Holdfast.

mod addresses;
mod backends;
mod direct;
mod explanations;
mod faults;
mod lifecycle;
mod members;
mod settings;
mod world;
