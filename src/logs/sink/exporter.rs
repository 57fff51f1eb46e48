//! Decides the requests to an OTLP or Loki receiver, and what each response does to the outbox. No networking.
//!
//! "400 Bad Request" may mean one invalid line, another encoding or a wrong address. So a refused batch is
//! halved until single lines are refused. These *suspects* are dropped only when the receiver shows that it
//! works: it takes a later line or, if none waits, it has just taken lines and still takes an empty request.

use super::outbox::encoded_bytes;
use super::response::{Response, Verdict, judge};
use super::{Encoding, Endpoint, Outbox, Record};

/// Statuses with which receivers refuse an encoding, from the least to the most certain. Vector's is 500.
const ENCODING_STATUSES: [u16; 4] = [400, 422, 500, 415];
/// The limit on suspects starts low, for a wrong address, and grows while the receiver takes the newest line.
const SUSPECTS_FIRST: u64 = 4;
const SUSPECTS_MAX: u64 = 1024;

pub struct Request {
    pub content_type: &'static str,
    pub body: Vec<u8>,
}

/// One run of deliveries. After an error, the caller fails the outbox and later starts a new run.
pub struct Exporter {
    node: String,
    endpoint: Endpoint,
    encoding: Encoding,
    /// The receiver has taken lines in this encoding.
    is_encoding_settled: bool,
    /// The rank in [`ENCODING_STATUSES`] and the verdict, while the other encoding is tried.
    first_refusal: Option<(usize, Verdict)>,
    /// Those of the current request.
    records: Vec<Record>,
    /// The current request only tests the receiver. Its line, if any, is sent again in its turn.
    is_probe: bool,
    has_started: bool,
    batch_bytes: usize,
    /// Lowered by "413 Content Too Large".
    batch_bytes_max: usize,
    configured_bytes: usize,
    /// The outbox counts them as taken.
    suspects: u64,
    suspects_max: u64,
    suspect_reason: String,
    /// An empty request is enough to show that the suspects are at fault.
    trusts_empty_probe: bool,
}

impl Exporter {
    pub fn new(node: String, endpoint: Endpoint, encoding: Encoding, batch_bytes: usize) -> Self {
        Self {
            node,
            endpoint,
            encoding,
            is_encoding_settled: false,
            first_refusal: None,
            records: Vec::new(),
            is_probe: false,
            // Most clusters have no spans, and their receivers need not take any.
            has_started: matches!(encoding, Encoding::SpansProtobuf | Encoding::SpansJson),
            batch_bytes,
            batch_bytes_max: batch_bytes,
            configured_bytes: batch_bytes,
            suspects: 0,
            suspects_max: SUSPECTS_FIRST,
            suspect_reason: String::new(),
            trusts_empty_probe: false,
        }
    }

    /// `None` while no line waits. The first request is sent even without lines, to show whether the sink works.
    pub fn next_request(&mut self, outbox: &mut Outbox) -> Result<Option<Request>, String> {
        if self.first_refusal.is_none() {
            let records = match self.suspects {
                0 => outbox.take(self.batch_bytes),
                suspects if suspects < self.suspects_max => outbox.take(1),
                _ => outbox.newest(),
            };
            self.records = records.map_err(|error| error.to_string())?;

            let is_empty = self.records.is_empty();
            if is_empty && self.suspects == 0 && self.has_started {
                return Ok(None);
            }
            if is_empty && self.suspects > 0 && !self.trusts_empty_probe {
                return Err(self.suspect_reason.clone());
            }
            self.is_probe = is_empty || self.suspects >= self.suspects_max;
            self.has_started = true;
        }

        let body = self.encoding.encode(&self.node, &self.records);
        Ok(Some(Request { content_type: self.encoding.content_type(), body }))
    }

    /// Returns whether the receiver has shown that it works.
    pub fn handle_response(&mut self, outbox: &mut Outbox, response: &Response) -> Result<bool, String> {
        let verdict = judge(response, self.records.is_empty());
        let Some(verdict) = self.choose_encoding(response.status.as_u16(), verdict) else { return Ok(false) };

        match verdict {
            Verdict::Delivered => self.finish_batch(outbox, 0, ""),
            Verdict::Rejected { lines, reason } if !self.is_probe => {
                self.finish_batch(outbox, lines, &reason);
                return Ok(lines < self.records.len() as u64);
            }
            Verdict::Invalid(reason) if !self.is_probe => {
                self.narrow_down(outbox, reason);
                return Ok(false);
            }
            Verdict::TooLarge(reason) if !self.is_probe => {
                self.trusts_empty_probe = true;
                self.narrow_down(outbox, reason);
                // A single long line says nothing about the size of batches.
                let is_batch = self.records.len() > 1;
                self.batch_bytes_max = if is_batch { self.batch_bytes } else { self.configured_bytes };
                return Ok(false);
            }
            Verdict::Rejected { reason, .. }
            | Verdict::Invalid(reason)
            | Verdict::TooLarge(reason)
            | Verdict::Retry(reason) => return Err(reason),
        }
        Ok(true)
    }

    /// `None` if the request is to be repeated in the other encoding.
    fn choose_encoding(&mut self, status: u16, verdict: Verdict) -> Option<Verdict> {
        let first = self.first_refusal.take();
        let is_refusal = matches!(verdict, Verdict::Invalid(_) | Verdict::Retry(_));
        let rank = ENCODING_STATUSES.iter().position(|it| *it == status).filter(|_| is_refusal);
        let other = self.encoding.alternative().filter(|_| !self.is_encoding_settled);
        let Some((rank, other)) = rank.zip(other) else { return Some(verdict) };

        match first {
            None => {
                (self.encoding, self.first_refusal) = (other, Some((rank, verdict)));
                None
            }
            Some((first_rank, first_verdict)) if first_rank <= rank => {
                self.encoding = other;
                Some(first_verdict)
            }
            Some(_) => Some(verdict),
        }
    }

    /// The receiver has the current request's lines, except `rejected` of them.
    fn finish_batch(&mut self, outbox: &mut Outbox, rejected: u64, reason: &str) {
        let reason = if rejected > 0 { reason } else { &self.suspect_reason };
        match std::mem::take(&mut self.suspects) + rejected {
            0 => outbox.confirm(),
            lines => outbox.reject(lines, &self.endpoint.redact(reason)),
        }

        self.trusts_empty_probe = !self.records.is_empty();
        if self.records.is_empty() {
            return;
        }
        self.is_encoding_settled = true;
        if self.is_probe {
            self.suspects_max = (2 * self.suspects_max).min(SUSPECTS_MAX);
        } else {
            self.suspects_max = SUSPECTS_FIRST;
            self.batch_bytes = (2 * self.batch_bytes.max(self.request_bytes())).min(self.batch_bytes_max);
        }
    }

    fn narrow_down(&mut self, outbox: &mut Outbox, reason: String) {
        if self.records.len() == 1 {
            (self.suspects, self.suspect_reason) = (self.suspects + 1, reason);
            return;
        }

        outbox.put_back();
        // Halving would waste requests on a receiver that takes nothing.
        let half = self.batch_bytes.min(self.request_bytes()) / 2;
        self.batch_bytes = if self.trusts_empty_probe { half.max(1) } else { 1 };
    }

    fn request_bytes(&self) -> usize {
        self.records.iter().map(|record| encoded_bytes(record.line.text.len())).sum()
    }
}
