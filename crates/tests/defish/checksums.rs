//! The command line behind a proxy that damages bytes.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread::spawn;

use crate::files::Files;

/// The proxy changes this byte. No header has it.
const FRAGILE: u8 = 0xff;

/// Starts the proxy before node 1, and returns its address.
fn damaging_proxy(files: &Files) -> String {
    let node = (files.cluster.node(1).ip, 6006);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let node = TcpStream::connect(node).unwrap();
            for ends in [[&client, &node], [&node, &client]] {
                let [from, to] = ends.map(|it| it.try_clone().unwrap());
                spawn(move || pass_on(from, to));
            }
        }
    });
    address
}

fn pass_on(mut from: TcpStream, mut to: TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = from.read(&mut buffer)? {
        let fragile = buffer[..length].iter_mut().filter(|it| **it == FRAGILE);
        fragile.for_each(|it| *it = 0);
        to.write_all(&buffer[..length])?;
    }
    to.shutdown(Shutdown::Write)
}

#[test]
fn damaged_bytes_replace_no_file_in_either_direction() {
    let files = Files::started(1);
    let (here, proxy) = (files.file("here"), damaging_proxy(&files));
    let put = ["put", "--part-size", "5", &here, "photos/cat"];
    let fails_behind_proxy = |words: &[&str]| {
        let refused = files.run(1, &[words, &["--endpoint", &proxy]].concat());
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains("checksum"), "{words:?}: {refused:?}");
        assert_eq!(refused.status.code(), Some(1));
    };
    // A file in the log, one on the disk, and one in two parts.
    for size in [9, 5000, 6 << 20] {
        files.says(1, &["put", "--endpoint", &proxy, "/dev/null", "photos/cat"]);
        std::fs::write(&here, [vec![7; size], vec![FRAGILE]].concat()).unwrap();
        fails_behind_proxy(&put);
        assert_eq!(files.says(1, &["get", "photos/cat", "-"]), "");

        files.says(1, &put);
        std::fs::write(&here, "older").unwrap();
        fails_behind_proxy(&["get", "photos/cat", &here]);
        assert_eq!(std::fs::read(&here).unwrap(), b"older");
    }
}
