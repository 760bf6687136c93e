//! Reads the replies of a server, for clients.

/// A reply in version 2. A nil may also be in version 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// A status or an integer.
    Line(&'a [u8]),
    Error(&'a [u8]),
    Value(Option<&'a [u8]>),
    /// The number of elements, which follow as separate replies.
    List(usize),
}

/// Why the input doesn't start with a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// The first line has no end yet.
    PartialLine,
    /// This many more bytes will complete a value.
    PartialValue(usize),
    Malformed,
}

/// Returns the first reply in `input`, and its length.
#[inline]
pub fn parse_reply(input: &[u8]) -> Result<(Reply<'_>, usize), NoReply> {
    let end = input.windows(2).position(|pair| pair == b"\r\n").ok_or(NoReply::PartialLine)?;
    let mut len = end + 2;
    let number = |digits| {
        let number = str::from_utf8(digits).ok().and_then(|text| text.parse::<u32>().ok());
        number.map(|number| number as usize).ok_or(NoReply::Malformed)
    };

    let reply = match &input[..end] {
        [b'+' | b':', text @ ..] => Reply::Line(text),
        [b'-', text @ ..] => Reply::Error(text),
        b"$-1" | b"*-1" | b"_" => Reply::Value(None),
        [b'*', digits @ ..] => Reply::List(number(digits)?),
        [b'$', digits @ ..] => {
            let value = len..len + number(digits)?;
            len = value.end + 2;
            if len > input.len() {
                return Err(NoReply::PartialValue(len - input.len()));
            }
            Reply::Value(Some(&input[value]))
        }
        _ => return Err(NoReply::Malformed),
    };
    Ok((reply, len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_parsed_once_it_is_complete() {
        let cases: [(&[u8], Reply<'_>); 7] = [
            (b"+OK\r\n", Reply::Line(b"OK")),
            (b":12\r\n", Reply::Line(b"12")),
            (b"-ERR no\r\n", Reply::Error(b"ERR no")),
            (b"$3\r\na\r\n\r\n", Reply::Value(Some(b"a\r\n"))),
            (b"$-1\r\n", Reply::Value(None)),
            (b"_\r\n", Reply::Value(None)),
            (b"*2\r\n", Reply::List(2)),
        ];
        for (input, reply) in cases {
            for cut in 0..input.len() {
                let why = match input[..cut].contains(&b'\n') {
                    true => NoReply::PartialValue(input.len() - cut),
                    false => NoReply::PartialLine,
                };
                assert_eq!(parse_reply(&input[..cut]), Err(why), "{cut} of {reply:?}");
            }
            assert_eq!(parse_reply(&[input, b"more"].concat()), Ok((reply, input.len())));
        }
    }

    #[test]
    fn malformed_replies_are_errors() {
        for input in [&b"HTTP/1.1 400\r\n"[..], b"$x\r\n", b"*-2\r\n", b"$-2\r\n", b"\r\n"] {
            assert_eq!(parse_reply(input), Err(NoReply::Malformed), "{}", input.escape_ascii());
        }
    }
}
