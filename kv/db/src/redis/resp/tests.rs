use bytes::BufMut;
use proptest::prelude::*;
use redis_protocol::resp2::types::{OwnedFrame, OwnedFrame as Frame2, Resp2Frame};
use redis_protocol::resp3::types::OwnedFrame as Frame3;
use redis_protocol::{resp2, resp3};

use super::*;

type Commands = Vec<Vec<Vec<u8>>>;

/// Decodes all `pieces`. Returns the commands, the ones that were too large, and the final error.
fn decode(pieces: &[&[u8]]) -> (Commands, Vec<Oversized>, Option<ProtocolError>) {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut args = Vec::new();
    let (mut commands, mut oversized) = (Vec::new(), Vec::new());
    for piece in pieces {
        input.put_slice(piece);
        loop {
            match decoder.next(&mut input, &mut args) {
                Ok(Decoded::Incomplete) => break,
                Ok(Decoded::Command) => {
                    commands.push(args.iter().map(|a| a.to_vec()).collect());
                }
                Ok(Decoded::Oversized(why)) => oversized.push(why),
                Err(e) => return (commands, oversized, Some(e)),
            }
        }
    }
    (commands, oversized, None)
}

fn commands(text: &[u8]) -> Commands {
    let (commands, oversized, error) = decode(&[text]);
    assert_eq!((oversized, error), (Vec::new(), None));
    commands
}

fn error(text: &[u8]) -> Option<ProtocolError> {
    decode(&[text]).2
}

/// Encodes a command with `redis-protocol`.
fn encode(args: &[Vec<u8>]) -> Vec<u8> {
    let frame = OwnedFrame::Array(args.iter().cloned().map(OwnedFrame::BulkString).collect());
    let mut buffer = vec![0; frame.encode_len(false)];
    let len = resp2::encode::encode(&mut buffer, &frame, false).unwrap();
    buffer.truncate(len);
    buffer
}

#[test]
fn arrays_and_lines_are_commands() {
    assert_eq!(commands(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"), [[b"GET".to_vec(), b"k".to_vec()]]);
    assert_eq!(
        commands(b"get k\r\nping\n"),
        vec![vec![b"get".to_vec(), b"k".to_vec()], vec![b"ping".to_vec()]]
    );
    assert_eq!(commands(b"*1\r\n$0\r\n\r\n"), [[b"".to_vec()]]);
}

#[test]
fn empty_arrays_and_lines_are_empty_commands() {
    assert_eq!(commands(b"*0\r\n*-1\r\n\r\n\n"), vec![Vec::<Vec<u8>>::new(); 4]);
}

#[test]
fn malformed_commands_are_errors() {
    use ProtocolError as E;
    assert_eq!(error(b"*x\r\n"), Some(E::ArrayLength));
    assert_eq!(error(b"*\r\n"), Some(E::ArrayLength));
    assert_eq!(error(b"*1\n$1\nx\n"), Some(E::ArrayLength), "a line ends in both bytes");
    assert_eq!(error(b"*1048577\r\n"), Some(E::ArrayLength));
    assert_eq!(error(b"*99999999999999999999\r\n"), Some(E::ArrayLength));
    assert_eq!(error(&[b'*'; 40]), Some(E::ArrayLength), "the line is too long");
    assert_eq!(error(b"*1\r\n+OK\r\n"), Some(E::NotBulk(b'+')));
    assert_eq!(error(b"*1\r\n*1\r\n"), Some(E::NotBulk(b'*')), "commands are not nested");
    assert_eq!(error(b"*1\r\n$-1\r\n"), Some(E::BulkLength));
    assert_eq!(error(b"*1\r\n$536870913\r\n"), Some(E::BulkLength));
    assert_eq!(error(b"*1\r\n$1\r\nxyz"), Some(E::BulkEnd));
    assert_eq!(error(b"say \"hi\r\n"), Some(E::Quotes));
    assert_eq!(error(b"POST / HTTP/1.1\r\n"), Some(E::Http));
    assert_eq!(error(&vec![b'x'; limits::INLINE_BYTES_MAX + 2]), Some(E::InlineLength));
}

#[test]
fn an_oversized_command_is_skipped_and_the_next_one_is_read() {
    let mut text =
        encode(&[b"SET".to_vec(), b"k".to_vec(), vec![b'v'; limits::VALUE_BYTES_MAX + 1]]);
    text.extend(encode(&[b"PING".to_vec()]));
    let (commands, oversized, error) = decode(&[&text]);
    assert_eq!(commands, [[b"PING".to_vec()]]);
    assert_eq!(oversized, [Oversized::Argument(limits::VALUE_BYTES_MAX + 1)]);
    assert_eq!(error, None);

    let value = vec![b'v'; limits::VALUE_BYTES_MAX];
    let text = encode(&[b"MSET".to_vec(), value.clone(), value.clone(), value]);
    assert_eq!(decode(&[&text]).1, [Oversized::Request]);

    let text = encode(&vec![b"x".to_vec(); limits::ARGS_MAX + 1]);
    assert_eq!(decode(&[&text]).1, [Oversized::Arguments(limits::ARGS_MAX + 1)]);
    assert_eq!(commands_of_args(limits::ARGS_MAX), limits::ARGS_MAX);
}

fn commands_of_args(count: usize) -> usize {
    commands(&encode(&vec![b"x".to_vec(); count]))[0].len()
}

#[test]
fn a_skipped_argument_is_not_buffered() {
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut args = Vec::new();
    input.put_slice(b"*2\r\n$3\r\nSET\r\n$536870912\r\n");
    for _ in 0..64 {
        input.put_slice(&[b'x'; 64 << 10]);
        assert_eq!(decoder.next(&mut input, &mut args), Ok(Decoded::Incomplete));
        assert!(input.is_empty(), "{} bytes of a skipped argument are buffered", input.len());
    }
}

fn arguments() -> impl Strategy<Value = Vec<Vec<u8>>> {
    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..6)
}

proptest! {
    /// Tests that it doesn't matter how the input is split.
    #[test]
    fn commands_do_not_depend_on_how_input_is_split(
        all in prop::collection::vec(arguments(), 1..6),
        cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
    ) {
        let text: Vec<u8> = all.iter().flat_map(|args| encode(args)).collect();
        let mut cuts: Vec<usize> = cuts.iter().map(|c| c.index(text.len())).collect();
        cuts.extend([0, text.len()]);
        cuts.sort_unstable();
        let pieces: Vec<&[u8]> = cuts.windows(2).map(|w| &text[w[0]..w[1]]).collect();
        prop_assert_eq!(decode(&pieces), (all.clone(), Vec::new(), None));
        let bytes: Vec<&[u8]> = text.chunks(1).collect();
        prop_assert_eq!(decode(&bytes), (all, Vec::new(), None));
    }

    /// The same with random data. This shouldn't cause a panic either.
    #[test]
    fn garbage_decodes_the_same_however_it_is_split(
        text in prop::collection::vec(
            prop_oneof![Just(b'*'), Just(b'$'), Just(b'\r'), Just(b'\n'), Just(b'1'), Just(b'2'),
                Just(b'-'), Just(b' '), Just(b'"'), any::<u8>()],
            0..60,
        ),
    ) {
        let bytes: Vec<&[u8]> = text.chunks(1).collect();
        prop_assert_eq!(decode(&[&text]), decode(&bytes));
    }
}

fn written(version: Version, write: impl FnOnce(&mut Writer<'_>)) -> Vec<u8> {
    let mut output = Output::default();
    write(&mut output.writer(version));
    drain(&mut output)
}

fn drain(output: &mut Output) -> Vec<u8> {
    let mut sink = Vec::new();
    let len = output.len();
    assert!(!output.write_to(&mut sink, usize::MAX).unwrap());
    assert_eq!(sink.len(), len);
    assert!(output.is_empty());
    sink
}

fn text(version: Version, write: impl FnOnce(&mut Writer<'_>)) -> String {
    written(version, write).escape_ascii().to_string()
}

fn both(write: impl Fn(&mut Writer<'_>)) -> (Frame2, Frame3) {
    let two = written(Version::V2, &write);
    let three = written(Version::V3, &write);
    let (frame2, len2) = resp2::decode::decode(&two).unwrap().unwrap();
    let (frame3, len3) = resp3::decode::complete::decode(&three).unwrap().unwrap();
    assert_eq!((len2, len3), (two.len(), three.len()));
    (frame2, frame3)
}

#[test]
fn another_implementation_reads_both_versions() {
    let (two, three) = both(|w| w.status("OK"));
    assert_eq!(two, Frame2::SimpleString(b"OK".to_vec()));
    assert!(matches!(three, Frame3::SimpleString { data, .. } if data == b"OK"));

    let (two, three) = both(|w| w.error("ERR no"));
    assert_eq!(two, Frame2::Error("ERR no".into()));
    assert!(matches!(three, Frame3::SimpleError { data, .. } if data == "ERR no"));

    let (two, three) = both(|w| {
        w.list(1);
        w.null();
    });
    assert_eq!(two, Frame2::Array(vec![Frame2::Null]));
    assert!(matches!(three, Frame3::Array { data, .. } if data == [Frame3::Null]));

    let (two, three) = both(|w| w.text("a: 1"));
    assert_eq!(two, Frame2::BulkString(b"a: 1".to_vec()));
    assert!(matches!(three, Frame3::VerbatimString { data, .. } if data == b"a: 1"));

    let (two, three) = both(|w| {
        w.map(1);
        w.string(b"proto");
        w.list(2);
        w.integer(-3);
        w.value(&Bytes::from_static(b""));
    });
    let list = Frame2::Array(vec![Frame2::Integer(-3), Frame2::BulkString(Vec::new())]);
    assert_eq!(two, Frame2::Array(vec![Frame2::BulkString(b"proto".to_vec()), list]));
    assert!(matches!(three, Frame3::Map { data, .. } if data.len() == 1));

    let (two, three) = both(|w| {
        w.set(1);
        w.integer(1);
    });
    assert_eq!(two, Frame2::Array(vec![Frame2::Integer(1)]));
    assert!(matches!(three, Frame3::Set { data, .. } if data.len() == 1));
}

#[test]
fn line_ends_in_an_error_become_spaces() {
    assert_eq!(text(Version::V2, |w| w.error("ERR a\r\nb")), r"-ERR a  b\r\n");
}

#[test]
fn large_values_are_shared_and_stay_in_order() {
    let large = Bytes::from(vec![b'x'; SHARED_BYTES_MIN]);
    let mut output = Output::default();
    for _ in 0..200 {
        let mut writer = output.writer(Version::V2);
        writer.status("OK");
        writer.value(&large);
        writer.integer(1);
    }
    let one = [format!("+OK\r\n${}\r\n", large.len()).as_bytes(), &large, b"\r\n:1\r\n"].concat();
    assert_eq!(drain(&mut output), one.repeat(200));
}

/// Accepts a few bytes at a time, and fails every other call.
struct Reluctant {
    taken: Vec<u8>,
    at_most: usize,
    refuse: bool,
}

impl Write for Reluctant {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.refuse = !self.refuse;
        if self.refuse {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let n = bytes.len().min(self.at_most);
        self.taken.extend_from_slice(&bytes[..n]);
        Ok(n)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let slices: Vec<&[u8]> = slices.iter().map(|slice| &slice[..]).collect();
        self.write(&slices.concat())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

proptest! {
    #[test]
    fn integers_are_written_as_display_writes_them(value: i64) {
        prop_assert_eq!(text(Version::V2, |w| w.integer(value)), format!(":{value}\\r\\n"));
    }

    /// Tests that partial writes don't lose or reorder any data.
    #[test]
    fn partial_writes_lose_nothing(
        sizes in prop::collection::vec(
            prop_oneof![0usize..40, SHARED_BYTES_MIN - 2..SHARED_BYTES_MIN + 2], 1..12),
        at_most in 1usize..40_000,
    ) {
        let mut output = Output::default();
        let mut sink = Reluctant { taken: Vec::new(), at_most, refuse: false };
        let mut expected = Vec::new();
        for (i, size) in sizes.iter().enumerate() {
            let value = Bytes::from(vec![u8::try_from(i).unwrap(); *size]);
            expected.extend(format!("${size}\r\n").bytes());
            expected.extend(&value);
            expected.extend(b"\r\n");
            output.writer(Version::V2).value(&value);
            output.write_to(&mut sink, usize::MAX).unwrap();
            prop_assert_eq!(output.len() + sink.taken.len(), expected.len());
        }
        while !output.is_empty() {
            output.write_to(&mut sink, usize::MAX).unwrap();
        }
        prop_assert_eq!(sink.taken, expected);
    }
}

fn words(line: &str) -> Result<Vec<String>, ProtocolError> {
    let mut words = Vec::new();
    split(line.as_bytes(), &mut words)?;
    Ok(words.iter().map(|w| w.escape_ascii().to_string()).collect())
}

#[test]
fn words_are_separated_by_any_run_of_spaces() {
    assert_eq!(words("  set  k\tv  ").unwrap(), ["set", "k", "v"]);
    assert_eq!(words("").unwrap(), [""; 0]);
    assert_eq!(words(" \t ").unwrap(), [""; 0]);
}

#[test]
fn quotes_keep_spaces_and_escapes() {
    assert_eq!(words(r#"set "a b" 'c d'"#).unwrap(), ["set", "a b", "c d"]);
    assert_eq!(words(r#""\x41\n\q\xZZ""#).unwrap(), [r"A\nqxZZ"]);
    assert_eq!(words(r#"'it\'s' '\n'"#).unwrap(), [r"it\'s", r"\\n"]);
    assert_eq!(words(r#"pre"fix""#).unwrap(), ["prefix"]);
    assert_eq!(words(r#""" ''"#).unwrap(), ["", ""]);
}

#[test]
fn unbalanced_quotes_are_refused() {
    for line in [r#""open"#, "'open", r#""a"b"#, "'a'b", r#""\"#] {
        assert_eq!(words(line), Err(ProtocolError::Quotes), "{line}");
    }
}
