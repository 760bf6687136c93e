//! Decides which requests the live lab answers.
//!
//! The lab only listens on loopback, but a browser lets any site send requests there. `Host`
//! reveals a site whose name was made to resolve to loopback. `Origin` and `Sec-Fetch-Site` reveal
//! one that uses the lab's own address. The port may differ from the lab's, since it can be
//! forwarded.

use kv_http::RequestHead;

/// Accepts a request from the lab's own page or from a program on this machine, and otherwise
/// returns the reason for refusing it.
pub(super) fn check(request: &RequestHead<'_>) -> Result<(), String> {
    let values = |name| request.values(name).map(String::from_utf8_lossy);

    let hosts: Vec<_> = values("host").collect();
    let host = match &hosts[..] {
        [host] if is_loopback(host) => host,
        _ => {
            return Err("the lab only answers requests for 127.0.0.1, localhost or [::1]. \
                        Open it under one of these names"
                .to_owned());
        }
    };

    let is_foreign_origin = values("origin").any(|origin| !is_origin_of(&origin, host));
    // A link on another site may open the page, but only the page itself may run a script. `none`
    // means that the user has entered the address.
    let is_foreign_run = request.path().starts_with(super::RUN)
        && values("sec-fetch-site").any(|site| !matches!(&*site, "same-origin" | "none"));
    if is_foreign_origin || is_foreign_run {
        return Err(format!("the lab refuses requests from other sites. Open http://{host}"));
    }
    Ok(())
}

/// Returns whether `host` is a name of this machine, with or without a port.
fn is_loopback(host: &str) -> bool {
    let is_port =
        |port: &str| port.bytes().all(|c| c.is_ascii_digit()) && port.parse::<u16>().is_ok();
    let name =
        host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].iter().any(|own| own.eq_ignore_ascii_case(name))
}

/// Returns whether `origin` is a page that was loaded from `host`. A page on another port of this
/// machine belongs to another program.
fn is_origin_of(origin: &str, host: &str) -> bool {
    ["http", "https"]
        .iter()
        .any(|scheme| origin.eq_ignore_ascii_case(&format!("{scheme}://{host}")))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use crate::server::serve;

    const RUN: &str = "/run/stores%201%0A----";

    /// Sends a request to a new lab, and returns the status and the body. Headers are separated
    /// by `;`.
    fn get(path: &str, headers: &str) -> (u16, String) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let lab = serve(listener, "the page".to_owned()).expect("it starts");

        let headers: String = headers.split_terminator(';').map(|it| format!("{it}\r\n")).collect();
        let mut stream = TcpStream::connect(lab.address()).expect("it listens");
        stream.write_all(format!("GET {path} HTTP/1.1\r\n{headers}\r\n").as_bytes()).expect("sent");

        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        (head[9..12].parse().expect("a status"), body.to_owned())
    }

    #[test]
    fn the_labs_own_page_can_run_scripts_under_any_name_of_this_machine() {
        for host in ["127.0.0.1:7080", "localhost", "LocalHost:9000", "[::1]", "[::1]:1"] {
            let origin = format!("Origin: http://{}", host.to_lowercase());
            for more in ["", &origin, "Sec-Fetch-Site: same-origin", "sec-fetch-site: none"] {
                let (status, body) = get(RUN, &format!("hOST: {host};{more}"));
                assert!(status == 200 && body.contains("n1 starts"), "{host} {more}: {body}");
            }
        }
    }

    #[test]
    fn a_foreign_host_is_refused() {
        for headers in [
            "",
            "Host: ",
            "Host: example.com:7080",
            "Host: localhost.example.com",
            "Host: 127.0.0.1.example.com:7080",
            "Host: localhost:7080@example.com",
            "Host: localhost;Host: example.com",
        ] {
            for path in ["/", RUN] {
                let (status, body) = get(path, headers);
                assert!(status == 403 && body.contains("only answers"), "{headers}: {body}");
            }
        }
    }

    #[test]
    fn another_site_can_link_to_the_page_but_not_run_scripts() {
        for header in [
            "Origin: http://example.com",
            "Origin: null",
            "Origin: http://localhost:7080.example.com",
            "Origin: http://localhost:3000",
            "Sec-Fetch-Site: cross-site",
            "Sec-Fetch-Site: same-site",
        ] {
            let (status, body) = get(RUN, &format!("Host: localhost:7080;{header}"));
            assert!(status == 403 && body.contains("other sites"), "{header}: {body}");
        }

        let linked = get("/", "Host: localhost:7080;Sec-Fetch-Site: cross-site");
        assert_eq!(linked, (200, "the page".to_owned()));
    }
}
