//! Reads the progress of a source that is another Consort cluster.
//!
//! Such a source has no offset that covers its writes: each replica gets its own stream, which a write enters
//! only after it has been acknowledged. Instead, `INFO` tells for each export how long ago the replica last
//! had all writes.

use std::time::Duration;

#[derive(Debug, PartialEq, Eq)]
pub struct Export {
    /// The length of the stream.
    pub offset: u64,
    /// The replica has acknowledged every write that is older. `None` until it has caught up once.
    pub lag: Option<Duration>,
}

/// Finds an export in `INFO replication`. Release 0.3 shows no ID, only the port that the replica announced.
pub fn find(info: &str, replication_id: &str, port: u16) -> Option<Export> {
    let rows = info.lines().filter_map(|line| Some(line.strip_prefix("export")?.split_once(':')?.1));
    let mut own = rows.filter(|row| match value(row, "replid") {
        Some(id) => id == replication_id,
        None => value(row, "port") == Some(&port.to_string()),
    });
    let row = own.next().filter(|_| own.next().is_none())?;
    let lag = value(row, "lag_ms")?.parse().ok().map(Duration::from_millis);
    Some(Export { offset: value(row, "offset")?.parse().ok()?, lag })
}

fn value<'a>(row: &'a str, name: &str) -> Option<&'a str> {
    row.split(',').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_replicas_progress_is_never_used() {
        let info = "exports:5\r\nslave0:port=9,offset=1,lag_ms=1\r\n\
                    export0:ip=::1,port=7,offset=10,lag_ms=3,replid=a\r\n\
                    export1:ip=::1,port=7,offset=20,lag_ms=-1,replid=b\r\n\
                    export2:port=8,offset=30,lag_ms=1\r\nexport3:port=8,offset=40,lag_ms=1\r\n\
                    export4:port=9,offset=50,lag_ms=3\r\n";
        let lag = Some(Duration::from_millis(3));
        assert_eq!(find(info, "a", 7), Some(Export { offset: 10, lag }));
        assert_eq!(find(info, "b", 7), Some(Export { offset: 20, lag: None }));
        assert_eq!(find(info, "c", 9), Some(Export { offset: 50, lag }));
        assert_eq!((find(info, "c", 7), find(info, "c", 8)), (None, None));
    }
}
