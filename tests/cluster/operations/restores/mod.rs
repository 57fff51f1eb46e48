//! Backups and copies of data, and restores from them.

pub(crate) mod advice;
mod archives;
mod backups;
mod built_in;
mod copies;
mod disasters;
mod dumps;
mod exports;
mod images;
mod losses;
mod rehearsals;
mod undos;
