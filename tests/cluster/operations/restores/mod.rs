//! Backups and copies of data, and restores from them.

mod archives;
mod backups;
mod copies;
mod dumps;
mod rehearsals;
