//! A minimal HTTP server that only understands `GET`.
//!
//! Each connection has its own thread, and is closed after a single request or if that's invalid,
//! too large or too slow. There's also a limit on the number of connections: new ones replace the
//! oldest, so that clients that don't send any requests can't keep others from reading `/health`.

#![forbid(unsafe_code)]
#![allow(missing_docs)]

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

#[derive(Clone, Copy, Debug)]
pub struct EndpointLimits {
    pub request_bytes_max: usize,
    /// For receiving a request, and again for sending the response.
    pub time_max: Duration,
    pub connections_max: usize,
}

impl Default for EndpointLimits {
    fn default() -> Self {
        EndpointLimits {
            request_bytes_max: 8 << 10,
            time_max: Duration::from_secs(5),
            connections_max: 16,
        }
    }
}

/// Prometheus sends about ten.
const HEADERS_MAX: usize = 64;

type Pages = dyn Fn(&str) -> Option<Page> + Send + Sync;
type Guard = dyn Fn(&RequestHead<'_>) -> Result<(), String> + Send + Sync;

/// The path and the headers of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestHead<'a> {
    path: &'a str,
    headers: &'a [httparse::Header<'a>],
}

impl<'a> RequestHead<'a> {
    /// Returns the path, without the query.
    #[must_use]
    pub fn path(&self) -> &'a str {
        self.path
    }

    /// Returns the values of all headers with this name, which is not case-sensitive.
    pub fn values(&self, name: &'a str) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let named = self.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| header.value)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Page {
    Text(String),
    Html(String),
    Json(String),
    /// An error, with the reason.
    Unavailable(String),
}

struct HttpState {
    guard: Box<Guard>,
    pages: Box<Pages>,
    limits: EndpointLimits,
    /// Open connections, oldest first.
    connections: Mutex<VecDeque<Arc<TcpStream>>>,
    is_stopped: AtomicBool,
}

/// Runs until it is dropped.
pub struct Endpoint {
    shared: Arc<HttpState>,
    address: SocketAddr,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Endpoint {
    /// Starts a server. `pages` returns the page for a path, and the threads are called `name`.
    pub fn start(
        listener: TcpListener,
        name: &str,
        limits: EndpointLimits,
        pages: impl Fn(&str) -> Option<Page> + Send + Sync + 'static,
    ) -> io::Result<Endpoint> {
        Endpoint::start_guarded(listener, name, limits, |_| Ok(()), pages)
    }

    /// Like [`Endpoint::start`], but first passes each request to `guard`. If that returns an
    /// error, the client gets its text with status 403, and `pages` isn't called.
    pub fn start_guarded(
        listener: TcpListener,
        name: &str,
        limits: EndpointLimits,
        guard: impl Fn(&RequestHead<'_>) -> Result<(), String> + Send + Sync + 'static,
        pages: impl Fn(&str) -> Option<Page> + Send + Sync + 'static,
    ) -> io::Result<Endpoint> {
        let address = listener.local_addr()?;
        let (connections, is_stopped) = (Mutex::default(), AtomicBool::new(false));
        let (guard, pages) = (Box::new(guard), Box::new(pages));
        let shared = Arc::new(HttpState { guard, pages, limits, connections, is_stopped });
        let (accepting, name) = (Arc::clone(&shared), name.to_owned());
        let thread = Builder::new().name(name.clone());
        let thread = thread.spawn(move || accept(&listener, &name, &accepting))?;
        Ok(Endpoint { shared, address, thread: Mutex::new(Some(thread)) })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections. Existing requests can still complete.
    pub fn stop(&self) {
        let Some(thread) = self.thread.lock().take() else { return };
        self.shared.is_stopped.store(true, Ordering::Release);
        // The thread is blocked, and only a connection wakes it up.
        let ip = match self.address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
            ip => ip,
        };
        let wake = SocketAddr::new(ip, self.address.port());
        if TcpStream::connect_timeout(&wake, Duration::from_millis(200)).is_ok() {
            // Panics were already logged.
            let _ = thread.join();
        }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.stop();
    }
}

fn accept(listener: &TcpListener, name: &str, shared: &Arc<HttpState>) {
    loop {
        let accepted = listener.accept();
        if shared.is_stopped.load(Ordering::Acquire) {
            return;
        }
        match accepted {
            Ok((stream, _)) => spawn(stream, name, shared),
            // Possibly out of file descriptors, so try again in a moment.
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

fn spawn(stream: TcpStream, name: &str, shared: &Arc<HttpState>) {
    let stream = Arc::new(stream);
    {
        let mut connections = shared.connections.lock();
        if connections.len() >= shared.limits.connections_max
            && let Some(oldest) = connections.pop_front()
        {
            // This ends its thread (and fails if the client has just disconnected).
            let _ = oldest.shutdown(Shutdown::Both);
        }
        connections.push_back(Arc::clone(&stream));
    }
    let (serving, connection) = (Arc::clone(shared), Arc::clone(&stream));
    let serve = move || {
        // The client already knows about any error.
        let _ = serve(&connection, &serving);
        serving.close(&connection);
    };
    if Builder::new().name(name.to_owned()).spawn(serve).is_err() {
        shared.close(&stream);
    }
}

impl HttpState {
    fn close(&self, connection: &Arc<TcpStream>) {
        self.connections.lock().retain(|other| !Arc::ptr_eq(other, connection));
    }
}

fn serve(mut stream: &TcpStream, shared: &HttpState) -> io::Result<()> {
    let deadline = Instant::now() + shared.limits.time_max;
    let (answer, is_head) = match read_request(stream, shared, deadline)? {
        HttpRequest::Nothing => return Ok(()),
        HttpRequest::Page { path, is_head } => (HttpResponse::page((shared.pages)(&path)), is_head),
        HttpRequest::Forbidden { why, is_head } => (HttpResponse::of(403, &why), is_head),
        HttpRequest::Wrong(answer) => (answer, false),
    };
    stream.set_write_timeout(Some(shared.limits.time_max))?;
    stream.write_all(&answer.to_bytes(is_head))?;
    // If the socket were closed with unread data, the response could be lost.
    stream.shutdown(Shutdown::Write)?;
    let mut rest = [0; 1024];
    for _ in 0..64 {
        if read_by(stream, &mut rest, deadline)? == 0 {
            break;
        }
    }
    Ok(())
}

/// Reads the available data, waiting for it until `deadline` if necessary.
fn read_by(mut stream: &TcpStream, into: &mut [u8], deadline: Instant) -> io::Result<usize> {
    let left = deadline.saturating_duration_since(Instant::now());
    // A timeout of 0 would mean none at all.
    stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
    stream.read(into)
}

enum HttpRequest {
    Nothing,
    Page { path: String, is_head: bool },
    Forbidden { why: String, is_head: bool },
    Wrong(HttpResponse),
}

fn read_request(
    stream: &TcpStream,
    shared: &HttpState,
    deadline: Instant,
) -> io::Result<HttpRequest> {
    let mut request = vec![0; shared.limits.request_bytes_max];
    let mut len = 0;
    while len < request.len() {
        let read = match read_by(stream, &mut request[len..], deadline) {
            Ok(0) => return Ok(HttpRequest::Nothing),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) if is_late(&error) => {
                return Ok(HttpRequest::Wrong(HttpResponse::of(408, "the request took too long")));
            }
            Err(error) => return Err(error),
        };
        len += read;
        if let Some(asked) = parse(&request[..len], &shared.guard) {
            return Ok(asked);
        }
        if Instant::now() >= deadline {
            return Ok(HttpRequest::Wrong(HttpResponse::of(408, "the request took too long")));
        }
    }
    Ok(HttpRequest::Wrong(HttpResponse::of(431, "the request is too large")))
}

fn is_late(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut)
}

/// Parses a request, or returns `None` if it's incomplete.
fn parse(bytes: &[u8], guard: &Guard) -> Option<HttpRequest> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(httparse::Status::Partial) => return None,
        Ok(httparse::Status::Complete(_)) => {}
        Err(httparse::Error::TooManyHeaders) => {
            return Some(HttpRequest::Wrong(HttpResponse::of(431, "too many headers")));
        }
        Err(_) => return Some(HttpRequest::Wrong(HttpResponse::of(400, "this is not HTTP"))),
    }
    let (method, target) = (request.method.unwrap_or(""), request.path.unwrap_or(""));
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    let is_head = method == "HEAD";
    Some(match method {
        "GET" | "HEAD" => match guard(&RequestHead { path, headers: request.headers }) {
            Ok(()) => HttpRequest::Page { path: path.to_owned(), is_head },
            Err(why) => HttpRequest::Forbidden { why, is_head },
        },
        _ => HttpRequest::Wrong(HttpResponse::of(405, "only GET and HEAD")),
    })
}

struct HttpResponse {
    status: u16,
    content_type: &'static str,
    body: String,
}

/// Plain text, with the version that Prometheus expects for metrics.
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

impl HttpResponse {
    fn page(page: Option<Page>) -> HttpResponse {
        match page {
            Some(Page::Text(body)) => HttpResponse { status: 200, content_type: TEXT, body },
            Some(Page::Html(body)) => {
                HttpResponse { status: 200, content_type: "text/html; charset=utf-8", body }
            }
            Some(Page::Json(body)) => {
                HttpResponse { status: 200, content_type: "application/json", body }
            }
            Some(Page::Unavailable(why)) => HttpResponse::of(503, &why),
            None => HttpResponse::of(404, "there are only /metrics, /health and /ready"),
        }
    }

    fn of(status: u16, why: &str) -> HttpResponse {
        HttpResponse { status, content_type: TEXT, body: format!("{why}\n") }
    }

    fn to_bytes(&self, is_head: bool) -> Vec<u8> {
        let (reason, more) = match self.status {
            200 => ("OK", ""),
            400 => ("Bad Request", ""),
            403 => ("Forbidden", ""),
            404 => ("Not Found", ""),
            405 => ("Method Not Allowed", "Allow: GET, HEAD\r\n"),
            408 => ("Request Timeout", ""),
            431 => ("Request Header Fields Too Large", ""),
            _ => ("Service Unavailable", "Retry-After: 1\r\n"),
        };
        let HttpResponse { status, content_type, body } = self;
        let mut bytes = format!(
            "HTTP/1.1 {status} {reason}\r\n\
             Content-Type: {content_type}\r\n\
             Content-Length: {}\r\n{more}Connection: close\r\n\r\n",
            body.len()
        );
        if !is_head {
            bytes.push_str(body);
        }
        bytes.into_bytes()
    }
}
