//! The built-in store as a backend of the backup engine, in a job's child process.

use super::PART_BYTES;
use bytes::{Bytes, BytesMut};
use nodectl_backup::{Error, Files};
use nodectl_proto::v1::backup_file_request::Action;
use nodectl_proto::v1::backup_job_failure::Kind;
use nodectl_proto::v1::{self, BackupFileReply as Reply, BackupFileRequest as Request};
use prost::Message;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;

pub(in crate::storage) struct Client {
    address: v1::BackupJobStore,
    uses_reserve: bool,
    /// Each thread of the engine takes one for a request.
    idle: Mutex<Vec<UnixStream>>,
}

impl Client {
    pub fn new(address: v1::BackupJobStore, uses_reserve: bool) -> Self {
        Self { address, uses_reserve, idle: Mutex::default() }
    }

    fn request(&self, action: Action, path: &str) -> Request {
        let path = match (self.address.directory.as_str(), path) {
            ("", path) | (path, "") => path.to_owned(),
            (directory, path) => format!("{directory}/{path}"),
        };
        Request {
            holder: self.address.holder.clone(),
            server: self.address.server.clone(),
            action: action.into(),
            path,
            uses_reserve: self.uses_reserve,
            ..Request::default()
        }
    }

    fn call(&self, request: &Request) -> Result<Reply, Error> {
        let store = || self.address.url.clone();
        let reply = self
            .exchange(request)
            .map_err(|error| Error::Unreachable { store: store(), cause: error.to_string() })?;
        let Some(failure) = reply.failure else { return Ok(reply) };
        Err(match failure.kind() {
            Kind::StoreFull => Error::Full {
                store: store(),
                exceeded_share_bytes: (failure.exceeded_share_bytes > 0)
                    .then_some(failure.exceeded_share_bytes),
                cause: failure.message,
            },
            Kind::Unreachable => Error::Unreachable { store: store(), cause: failure.message },
            _ => Error::Failed(format!("the backup store {} failed: {}", store(), failure.message)),
        })
    }

    fn exchange(&self, request: &Request) -> io::Result<Reply> {
        let idle = self.idle.lock().expect("no panic while it is held").pop();
        let mut stream = idle.map_or_else(|| connect(Path::new(&self.address.socket)), Ok)?;

        let message = request.encode_to_vec();
        stream.write_all(&u32::try_from(message.len()).map_err(io::Error::other)?.to_be_bytes())?;
        stream.write_all(&message)?;

        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut message)?;

        self.idle.lock().expect("no panic while it is held").push(stream);
        Reply::decode(Bytes::from(message)).map_err(io::Error::other)
    }
}

/// Connects through a descriptor of the directory, whose path may be too long for a socket's address.
fn connect(socket: &Path) -> io::Result<UnixStream> {
    let (directory, name) = socket.parent().zip(socket.file_name()).ok_or(io::ErrorKind::NotFound)?;
    let directory = File::open(directory)?;
    UnixStream::connect(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name))
}

impl Files for Client {
    fn create(&self) -> Result<(), Error> {
        Ok(())
    }

    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, Error> {
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        let mut content = BytesMut::new();
        loop {
            let offset = start + content.len() as u64;
            let length = end.saturating_sub(offset).min(PART_BYTES as u64);
            let request = Request { offset, length, ..self.request(Action::Read, path) };
            let Some(part) = self.call(&request)?.content else { return Ok(None) };

            content.extend_from_slice(&part);
            if part.len() < PART_BYTES {
                return Ok(Some(content.freeze()));
            }
        }
    }

    fn put(&self, path: &str, content: &[Bytes]) -> Result<(), Error> {
        let length = content.iter().map(|piece| piece.len() as u64).sum();
        let upload = nodectl_base::clock::random_u64();
        let mut request = Request { length, upload, ..self.request(Action::Write, path) };

        let mut part = BytesMut::new();
        for piece in
            content.iter().flat_map(|piece| piece.chunks(PART_BYTES)).filter(|piece| !piece.is_empty())
        {
            if part.len() >= PART_BYTES {
                request.content = part.split().freeze();
                self.call(&request)?;
                request.offset += request.content.len() as u64;
            }
            part.extend_from_slice(piece);
        }
        request.content = part.freeze();
        self.call(&request).map(drop)
    }

    fn holds(&self, path: &str, content: &[Bytes]) -> Result<bool, Error> {
        let mut hasher = blake3::Hasher::new();
        for piece in content {
            hasher.update(piece);
        }
        let stored = self.call(&self.request(Action::Hash, path))?.content;
        Ok(stored.is_some_and(|hash| hash[..] == hasher.finalize().as_bytes()[..]))
    }

    fn delete(&self, path: &str) -> Result<(), Error> {
        self.call(&self.request(Action::Delete, path)).map(drop)
    }

    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, Error> {
        Ok(self.call(&self.request(Action::List, directory))?.files.into_iter().collect())
    }

    fn children(&self, directory: &str) -> Result<(Vec<String>, Vec<String>), Error> {
        let reply = self.call(&self.request(Action::Children, directory))?;
        Ok((reply.files.into_keys().collect(), reply.directories))
    }
}
