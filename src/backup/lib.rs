//! Backup repositories in the restic format, in a directory or an S3 bucket.

#![forbid(unsafe_code)]
