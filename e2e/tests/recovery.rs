//! Forced recovery of a group, and corruption checks.
