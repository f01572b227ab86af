//! The participants of a simulated world: nodes and clients.

use crate::client::Client;
use crate::node::message::Wire;
use crate::node::{Server, Task};
use crate::world::{self, Event, Micros, NEVER, Node};

/// Where a node or a client says what it wants.
pub type Host = world::Host<Wire, Task>;

/// A node or a client. The first addresses are those of the nodes, so whoever has an address knows which it is.
pub enum Party {
    /// A node.
    Server(Box<Server>),
    /// A client.
    Client(Box<Client>),
}

impl Node for Party {
    type Message = Wire;
    type Task = Task;

    fn host(&mut self) -> &mut Host {
        match self {
            Party::Server(server) => &mut server.env.host,
            Party::Client(client) => &mut client.host,
        }
    }

    fn handle_event(&mut self, event: Event<Wire, Task>) {
        match self {
            Party::Server(server) => server.handle_event(event),
            Party::Client(client) => client.handle_event(event),
        }
    }

    fn deadline(&self) -> Micros {
        match self {
            Party::Server(server) => server.deadline(),
            Party::Client(_) => NEVER,
        }
    }
}

impl Party {
    /// The node at this address.
    pub fn server(&self) -> &Server {
        match self {
            Party::Server(server) => server,
            Party::Client(_) => panic!("a client has this address"),
        }
    }

    /// The node at this address, so that it can be changed.
    pub fn server_mut(&mut self) -> &mut Server {
        match self {
            Party::Server(server) => server,
            Party::Client(_) => panic!("a client has this address"),
        }
    }

    /// The client at this address.
    pub fn client(&self) -> &Client {
        match self {
            Party::Client(client) => client,
            Party::Server(_) => panic!("a node has this address"),
        }
    }

    /// The client at this address, so that it can be changed.
    pub fn client_mut(&mut self) -> &mut Client {
        match self {
            Party::Client(client) => client,
            Party::Server(_) => panic!("a node has this address"),
        }
    }
}
