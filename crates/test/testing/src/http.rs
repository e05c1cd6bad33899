//! HTTP requests, each on a connection of its own.

use std::io::{self, Write};
use std::net::{TcpStream, ToSocketAddrs};

pub struct Response {
    /// The status line, the headers and the body.
    pub text: String,
}

impl Response {
    pub fn status(&self) -> Option<u16> {
        self.text.split(' ').nth(1)?.parse().ok()
    }

    pub fn body(&self) -> &str {
        self.text.split_once("\r\n\r\n").map_or("", |(_, body)| body)
    }
}

/// Uses HTTP/1.0, so the body is never chunked.
pub fn get(address: impl ToSocketAddrs, path: &str) -> io::Result<Response> {
    receive(send(address, path, "1.0", &[])?)
}

pub fn get_1_1(address: impl ToSocketAddrs, path: &str) -> io::Result<Response> {
    receive(send(address, path, "1.1", &["Connection: close"])?)
}

/// Sends a `GET` without waiting for the response.
pub fn send(
    address: impl ToSocketAddrs,
    path: &str,
    version: &str,
    headers: &[&str],
) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    stream.write_all(format!("GET {path} HTTP/{version}\r\nHost: localhost\r\n{headers}\r\n").as_bytes())?;
    Ok(stream)
}

/// Reads until the server closes the connection.
pub fn receive(stream: TcpStream) -> io::Result<Response> {
    Ok(Response { text: io::read_to_string(stream)? })
}
