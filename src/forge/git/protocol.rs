//! Edits the conversation between a client and `git receive-pack` (gitprotocol-pack(5)), so that any commit
//! can be pushed to a deployed branch, however the client names it.
//!
//! The client alone decides whether a push needs `--force`, from the advertised refs. So:
//!
//! - The branches are advertised with the null id. The name lets the client expand `HEAD:main` and
//!   `v1:main`, and the id lets it push an older or unrelated commit.
//! - The report gives their new id as null too, so the client keeps no remote-tracking branch. With
//!   one, `--force-with-lease` would expect that commit in the next advertisement.
//! - Git stores them under [`PUSHED_PREFIX`]. It would refuse an annotated tag under `refs/heads`, and
//!   only after the hook has deployed it.

use super::hook::BRANCHES;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Followed by the full name of the branch.
pub(super) const PUSHED_PREFIX: &str = "refs/nodectl/pushed/";

const FLUSH: &[u8] = b"0000";
const LENGTH_BYTES: usize = 4;
/// The limit of the smaller of the two side-band capabilities.
const BAND_BYTES_MAX: usize = 995;
const REPORT_BAND: u8 = 1;

/// One push, or one HTTP request of it.
#[derive(Default)]
pub(super) struct Conversation {
    /// The length of an object id, once the client has said that it understands `option` lines.
    option_id_length: AtomicUsize,
}

impl Conversation {
    /// Copies the client's commands and its pack to Git.
    pub async fn forward_request(
        &self,
        client: &mut (impl AsyncRead + Unpin),
        git: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        while let Some(line) = read_packet(client).await? {
            git.write_all(&packet(&self.edit_command(&line))).await?;
        }

        git.write_all(FLUSH).await?;
        tokio::io::copy(client, git).await.map(drop)
    }

    /// Copies Git's progress and its report to the client.
    pub async fn forward_response(
        &self,
        git: &mut (impl AsyncRead + Unpin),
        client: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        // The report is itself a sequence of packets, and may be split anywhere.
        let mut report = Vec::new();
        loop {
            let bytes = match read_packet(git).await {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
                Ok(None) => [self.edit_report(&std::mem::take(&mut report)).await?, FLUSH.to_vec()].concat(),
                Ok(Some(line)) => match line.split_first() {
                    Some((&REPORT_BAND, part)) => {
                        report.extend_from_slice(part);
                        // An empty part keeps the connection alive.
                        packet(&[REPORT_BAND])
                    }
                    // Progress, or the report of a client without side bands.
                    _ => self.edit_status(&line),
                },
            };
            client.write_all(&bytes).await?;
            client.flush().await?;
        }
    }

    /// Edits `OLD NEW REF`. The first command also has the client's capabilities.
    fn edit_command(&self, line: &[u8]) -> Vec<u8> {
        let (command, capabilities) = split_capabilities(line);
        let Ok(command) = str::from_utf8(command) else { return line.to_vec() };
        let [old, new, name] = command.trim_end().split(' ').collect::<Vec<_>>()[..] else {
            return line.to_vec();
        };

        if String::from_utf8_lossy(capabilities).contains("report-status-v2") {
            self.option_id_length.store(new.len(), Ordering::Relaxed);
        }
        if !BRANCHES.contains(&name) {
            return line.to_vec();
        }
        [format!("{old} {new} {PUSHED_PREFIX}{name}").as_bytes(), capabilities].concat()
    }

    /// Returns the side-band packets of a complete report.
    async fn edit_report(&self, mut report: &[u8]) -> io::Result<Vec<u8>> {
        let mut edited = Vec::new();
        while !report.is_empty() {
            let line = read_packet(&mut report).await?;
            edited.extend(line.map_or_else(|| FLUSH.to_vec(), |line| self.edit_status(&line)));
        }
        Ok(edited
            .chunks(BAND_BYTES_MAX)
            .flat_map(|part| packet(&[&[REPORT_BAND][..], part].concat()))
            .collect())
    }

    /// Returns the packets for `ok REF` or `ng REF REASON`. Other lines stay as they are.
    fn edit_status(&self, line: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(line);
        let Some((status @ ("ok " | "ng "), rest)) = text.split_once(PUSHED_PREFIX) else {
            return packet(line);
        };

        let mut packets = packet(format!("{status}{rest}").as_bytes());
        let id_length = self.option_id_length.load(Ordering::Relaxed);
        if status == "ok " && id_length > 0 {
            packets.extend(packet(format!("option new-oid {}\n", "0".repeat(id_length)).as_bytes()));
        }
        packets
    }
}

/// Copies Git's list of refs to the client, with the deployed branches in front.
pub(super) async fn forward_advertisement(
    git: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let first = read_packet(git).await?.unwrap_or_default();
    let (first, mut capabilities) = split_capabilities(&first);
    let null = "0".repeat(first.iter().take_while(|byte| **byte != b' ').count());

    let mut packets = Vec::new();
    for branch in BRANCHES {
        packets.extend(packet(&[format!("{null} {branch}").as_bytes(), capabilities].concat()));
        capabilities = b"\n";
    }
    // An empty repository has this placeholder instead of a first ref.
    if !first.ends_with(b" capabilities^{}") {
        packets.extend(packet(&[first, b"\n"].concat()));
    }
    while let Some(line) = read_packet(git).await? {
        packets.extend(packet(&line));
    }

    packets.extend(FLUSH);
    client.write_all(&packets).await?;
    client.flush().await
}

/// The second part is empty or starts with the separating NUL.
fn split_capabilities(line: &[u8]) -> (&[u8], &[u8]) {
    line.split_at(line.iter().position(|byte| *byte == 0).unwrap_or(line.len()))
}

fn packet(payload: &[u8]) -> Vec<u8> {
    [format!("{:04x}", payload.len() + LENGTH_BYTES).as_bytes(), payload].concat()
}

/// Returns the payload, or `None` for a flush packet.
async fn read_packet(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut digits = [0; LENGTH_BYTES];
    input.read_exact(&mut digits).await?;
    if digits[..] == *FLUSH {
        return Ok(None);
    }

    let length = str::from_utf8(&digits).ok().and_then(|digits| usize::from_str_radix(digits, 16).ok());
    let length = length.and_then(|length| length.checked_sub(LENGTH_BYTES));
    let mut payload = vec![0; length.ok_or_else(|| io::Error::other("invalid packet length"))?];
    input.read_exact(&mut payload).await?;
    Ok(Some(payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packets(lines: &[&str]) -> Vec<u8> {
        [lines.iter().flat_map(|line| packet(line.as_bytes())).collect(), FLUSH.to_vec()].concat()
    }

    #[tokio::test]
    async fn the_branches_are_advertised_even_by_an_empty_repository() {
        let branches = ["00 refs/heads/main\0atomic\n", "00 refs/heads/master\n"];
        for (first, kept) in
            [("00 capabilities^{}\0atomic\n", None), ("ab refs/tags/v1\0atomic\n", Some("ab refs/tags/v1\n"))]
        {
            let mut sent = Vec::new();
            forward_advertisement(&mut &packets(&[first])[..], &mut sent).await.unwrap();
            assert_eq!(sent, packets(&branches.into_iter().chain(kept).collect::<Vec<_>>()));
        }
    }

    #[tokio::test]
    async fn a_branch_is_renamed_for_git_and_back_for_the_client() {
        for (capabilities, option) in
            [("report-status", None), ("report-status-v2", Some("option new-oid 00\n"))]
        {
            let request = |name| {
                let commands = packets(&[&format!("00 ab {name}\0 {capabilities}"), "00 cd refs/tags/v1"]);
                [commands, b"PACK".to_vec()].concat()
            };
            let (conversation, mut sent) = (Conversation::default(), Vec::new());
            conversation.forward_request(&mut &request("refs/heads/main")[..], &mut sent).await.unwrap();
            assert_eq!(sent, request("refs/nodectl/pushed/refs/heads/main"));

            let report = packets(&["unpack ok\n", "ok refs/nodectl/pushed/refs/heads/main\n"]);
            let (head, tail) = str::from_utf8(&report).unwrap().split_at(20);
            let response = packets(&["\x02built\n", &format!("\x01{head}"), &format!("\x01{tail}")]);
            sent.clear();
            conversation.forward_response(&mut &response[..], &mut sent).await.unwrap();

            let lines: Vec<_> = ["unpack ok\n", "ok refs/heads/main\n"].into_iter().chain(option).collect();
            let report = format!("\x01{}", str::from_utf8(&packets(&lines)).unwrap());
            assert_eq!(sent, packets(&["\x02built\n", "\x01", "\x01", &report]));
        }
    }
}
