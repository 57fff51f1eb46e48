//! Joins consecutive lines into one entry, for a client that prints only their texts. The other fields of an entry
//! cost more to encode and decode than a usual line.

use nodectl_proto::v1::{FoundLogLine, SearchLogsReply};

pub(super) fn join_lines(reply: SearchLogsReply) -> SearchLogsReply {
    let continues = |line: &FoundLogLine, next: &FoundLogLine| {
        !line.partial
            && !next.partial
            && line.instance == next.instance
            && line.attempt == next.attempt
            && line.stream == next.stream
    };
    let lines = reply.lines.chunk_by(continues).map(join).collect();
    SearchLogsReply { lines, ..reply }
}

fn join(run: &[FoundLogLine]) -> FoundLogLine {
    let texts: Vec<&[u8]> = run.iter().map(|entry| &entry.line[..]).collect();
    FoundLogLine { line: texts.join(&b'\n').into(), ..run[0].clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lines_of_one_container_and_stream_are_joined() {
        let entry = |text: &'static str, instance: u64, stream: u32, partial: bool| FoundLogLine {
            line: text.into(),
            instance,
            stream,
            partial,
            ..FoundLogLine::default()
        };
        let lines = vec![
            entry("a", 1, 1, false),
            entry("", 1, 1, false),
            entry("b", 1, 1, false),
            entry("c", 1, 2, false),
            entry("d", 2, 2, false),
            entry("e", 2, 2, true),
            entry("f", 2, 2, false),
        ];

        let joined = join_lines(SearchLogsReply { lines, missing: Vec::new() });
        assert_eq!(
            Vec::from_iter(joined.lines.into_iter().map(|it| it.line)),
            ["a\n\nb", "c", "d", "e", "f"]
        );
    }
}
