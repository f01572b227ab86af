//! Compiles `proto/` with protox: a pure Rust compiler, so that nobody has to install protoc.

use std::path::Path;
use std::{env, fs};

const FILES: [&str; 3] = ["member.proto", "raft.proto", "state_machine.proto"];

/// What tonic generates for a unary call in a client and in a server, and what takes its place: see `src/unary.rs`.
const UNARY_CALLS: [(&str, &str); 2] = [
    (
        "self.inner.unary(req, path, codec).await",
        "crate::unary::decoded(self.inner.unary(req.map(crate::unary::Encoded::of), path, codec).await?)",
    ),
    (
        "grpc.unary(method, req)",
        "grpc.unary(crate::unary::Method::of(method), req)",
    ),
];

fn main() -> anyhow::Result<()> {
    // Cargo starts this program in the folder of the package.
    let proto = Path::new("../../proto");
    // File by file: the guide beside them compiles to nothing.
    for file in FILES {
        // Relative to this package, so that the folder of a build can be copied together with the sources.
        println!("cargo::rerun-if-changed=../../proto/{file}");
    }
    let files = protox::compile(FILES, [proto])?;
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(
            ".leeky.raft.v1.ManyRequests",
            "crate::many_requests::ManyRequests",
        )
        .compile_fds(files)?;
    for file in fs::read_dir(env::var("OUT_DIR")?)? {
        let path = file?.path();
        let code = fs::read_to_string(&path)?;
        let replace = |code: String, (old, new)| code.replace(old, new);
        fs::write(path, UNARY_CALLS.into_iter().fold(code, replace))?;
    }
    Ok(())
}
