//! Masks secret values in a stream of output, including values split across reads.

use nodectl_model::app::secret::SecretValue;

/// Lines of a multi-line secret are also masked one by one, unless they are as short as a brace.
const LINE_BYTES_MIN: usize = 8;

pub(super) struct Redactor<'a> {
    /// Longest first.
    needles: Vec<&'a [u8]>,
    /// Output that may turn out to be the start of a secret.
    pending: Vec<u8>,
}

impl<'a> Redactor<'a> {
    pub fn new(secrets: &'a [SecretValue]) -> Self {
        let values =
            secrets.iter().map(|secret| secret.expose().trim_ascii()).filter(|value| !value.is_empty());
        let lines =
            values.clone().flat_map(|value| value.split(|byte| *byte == b'\n')).map(<[u8]>::trim_ascii);
        let mut needles: Vec<_> = values.chain(lines.filter(|line| line.len() >= LINE_BYTES_MIN)).collect();
        needles.sort_by_key(|needle| std::cmp::Reverse(needle.len()));
        Self { needles, pending: Vec::new() }
    }

    /// Returns the output that is safe to show. An empty `chunk` marks the end of the stream.
    pub fn push(&mut self, chunk: &[u8]) -> Vec<u8> {
        if self.needles.is_empty() {
            return chunk.to_vec();
        }
        self.pending.extend(chunk);

        let (mut safe, mut rest) = (Vec::new(), &self.pending[..]);
        while let [first, tail @ ..] = rest {
            if !chunk.is_empty() && self.needles.iter().any(|needle| needle.starts_with(rest)) {
                break;
            }
            if let Some(after) = self.needles.iter().find_map(|needle| rest.strip_prefix(*needle)) {
                safe.extend(b"****");
                rest = after;
            } else {
                safe.push(*first);
                rest = tail;
            }
        }

        self.pending = rest.to_vec();
        safe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_however_the_output_is_split() {
        let secrets = ["hunter2\n", "{\n  long-line-1\n}", ""].map(|text| SecretValue::new(text.into()));
        let output = b"a hunter2 {long-line-1} hunt";
        for size in 1..=output.len() {
            let mut redactor = Redactor::new(&secrets);
            let shown: Vec<u8> =
                output.chunks(size).chain([&[][..]]).flat_map(|chunk| redactor.push(chunk)).collect();
            assert_eq!(shown, b"a **** {****} hunt", "{size}");
        }
    }
}
