//! What the client shows to the nodes of a secure cluster.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use wire::connect::Io;
use wire::tls::newcomers::Secrets;
use wire::tls::{Credential, TlsError};

use crate::error::ClientError;

/// How long a credential is good, if nobody says otherwise.
pub const LIFE: Duration = Duration::from_secs(365 * 24 * 3600);

/// The credential of this client. By default it has none, and speaks plain text.
#[derive(Debug, Clone, Default)]
pub struct Credentials(Option<Arc<Credential>>);

impl From<Credential> for Credentials {
    fn from(credential: Credential) -> Self {
        Self(Some(Arc::new(credential)))
    }
}

impl Credentials {
    /// Loads the TLS credential of this client. `path` is either a file from `raft-client credentials create`, or the data
    /// directory of a node. In the second case, the node's secrets give the client an administrator's credential. If that node's
    /// cluster does not use TLS, there are no secrets, and the client connects without TLS.
    ///
    /// # Errors
    /// [`ClientError::Io`] when there is no such file, or it is damaged.
    pub fn read(path: &Path) -> Result<Self, ClientError> {
        if path.is_dir() {
            // The empty string is the join token. Only a node that has yet to get its secrets from the cluster needs one.
            let secrets = Secrets::read(path, "").map_err(tls_error)?;
            // Signs a credential in memory, valid for the default lifetime `LIFE`.
            let credential = secrets.map(|secrets| secrets.credential(LIFE)).transpose();
            return Ok(Self(credential.map_err(tls_error)?.map(Arc::new)));
        }
        let failed = |why: String| {
            ClientError::Io(format!(
                "The credential {} cannot be used: {why}. Nothing was done; --credentials or RAFT_CREDENTIALS names another",
                path.display()
            ))
        };
        let text = std::fs::read(path).map_err(|error| failed(error.to_string()))?;
        let credential = Credential::parse(&text).map_err(|error| failed(error.to_string()))?;
        Ok(credential.into())
    }

    /// The time for a whole connection, if the node has to accept it within `deadline`. With TLS, question and answer go to and
    /// fro twice more, and the node may be far away.
    pub(crate) fn time_limit(&self, deadline: Duration) -> Duration {
        match self.0 {
            None => deadline,
            Some(_) => deadline * 3,
        }
    }

    /// Begins to speak TLS on a new connection to a node, if there is a credential.
    pub(crate) async fn start_tls(
        &self,
        to: SocketAddr,
        tcp: TcpStream,
    ) -> io::Result<Box<dyn Io>> {
        let Some(credential) = &self.0 else {
            return Ok(Box::new(tcp));
        };
        match credential.connect(None, tcp).await {
            Ok(secured) => Ok(Box::new(secured)),
            Err(why) => Err(io::Error::new(why.kind(), format!("{to}: {why}"))),
        }
    }
}

/// Writes a new file that only the present user can read, and fails if `path` exists. The content goes to a temporary file in
/// the same folder first, so that nobody sees half of it.
pub fn write_new(path: &Path, content: &[u8]) -> Result<(), ClientError> {
    // The parent of a bare file name is the empty path, which means the current directory.
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    let write = || {
        // `tempfile` creates the file with mode 0600.
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
        // Makes the name durable where that is possible: the user may not be allowed to read the folder.
        let _ = std::fs::File::open(folder).and_then(|it| it.sync_all());
        io::Result::Ok(())
    };
    let path = path.display();
    write().map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            ClientError::InTheWay(format!("{path} is there already: nothing was changed"))
        }
        _ => ClientError::Io(format!("{path} cannot be written: {error}")),
    })
}

/// The sentences of these errors name the file.
pub fn tls_error(error: TlsError) -> ClientError {
    ClientError::Io(error.to_string())
}
