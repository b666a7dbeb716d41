//! Runs several machines on a simulated LAN.
