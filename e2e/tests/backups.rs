//! Encrypted backups, volumes in backups, and restores.
