//! Clients of the random world: each PUT or DELETE goes on step by step, and its gateway may die in between.

use super::world::*;
use crate::model::*;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum End {
    /// The client has heard that it is done.
    Done,
    /// It has heard that nothing was changed.
    Refused,
    /// It was done before now, or never will be.
    DoneOrNot,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Stage {
    Arrive,
    Write,
    Name,
    Complete,
    Close,
}

#[derive(Clone, Debug)]
pub struct Client {
    pub key: String,
    /// What it writes; `None`: it deletes.
    pub tag: Option<u32>,
    /// It writes only if there is no file.
    pub is_lock: bool,
    /// It sends an upload in parts, with a single one.
    pub is_upload: bool,
    /// The number of the step in which it began.
    pub began: usize,
    /// Its command may have got into the log.
    pub sent: bool,
    stage: Stage,
    ticket: u64,
    path: Path,
    found: u64,
    upload: u64,
    targets: Vec<usize>,
    holders: Vec<Holder>,
}

impl Client {
    pub fn new(key: String, tag: Option<u32>, is_lock: bool, began: usize) -> Self {
        Self {
            key,
            tag,
            is_lock,
            is_upload: tag.is_some_and(|tag| tag % 4 == 0),
            began,
            sent: false,
            stage: Stage::Arrive,
            ticket: 0,
            path: Path::default(),
            found: 0,
            upload: 0,
            targets: Vec::new(),
            holders: Vec::new(),
        }
    }

    pub fn step(&mut self, world: &mut World) -> Option<End> {
        let Some(tag) = self.tag else {
            return self.delete(world);
        };
        match self.stage {
            Stage::Arrive => {
                self.path = world.path(&self.key);
                if !world.nodes.iter().any(|node| node.up) {
                    return Some(End::Refused);
                }
                self.ticket = world.ticket();
                let first = world.dice.below(world.nodes.len());
                self.targets = (0..world.nodes.len()).collect();
                self.targets.rotate_left(first);
                self.stage = Stage::Write;
            }
            Stage::Write => {
                let Some(target) = self.targets.pop() else {
                    self.stage = if self.holders.len() < 2 {
                        Stage::Close
                    } else {
                        Stage::Name
                    };
                    return None;
                };
                self.holders.extend(world.write(target, self.ticket, tag));
                // Two are enough to begin with.
                if self.holders.len() > 2 || self.holders.len() == 2 && world.dice.per_mille(500) {
                    self.stage = Stage::Name;
                }
            }
            Stage::Name if self.is_upload => return self.put_part(world, tag),
            Stage::Name => {
                self.sent = true;
                let order = put_file(self.path.clone(), self.is_not(), tag, self.holders.clone());
                let reply = world.send(&Command::entry(self.ticket, order));
                return self.hear(world, reply);
            }
            Stage::Complete => {
                self.sent = true;
                let complete = complete(self.of(), self.is_not(), tag);
                let reply = world.send(&Command::entry(self.ticket, Order::Complete(complete)));
                return self.hear(world, reply);
            }
            Stage::Close => {
                let order = Order::CloseTicket(());
                let reply = world.send(&Command::entry(self.ticket, order));
                return self.hear(world, reply);
            }
        }
        None
    }

    fn is_not(&self) -> &'static str {
        if self.is_lock { "*" } else { "" }
    }

    fn of(&self) -> UploadOf {
        let (path, upload) = (self.path.clone(), self.upload);
        UploadOf { path, upload }
    }

    /// Begins the upload, and names its part. The ticket after that is for its end.
    fn put_part(&mut self, world: &mut World, tag: u32) -> Option<End> {
        if !world.nodes.iter().any(|node| node.up) {
            return Some(End::Refused);
        }
        if self.upload == 0 {
            let (ticket, path) = (world.ticket(), self.path.clone());
            let begin = BeginUpload {
                path,
                file: File::default(),
            };
            world.order(ticket, Order::BeginUpload(begin));
            self.upload = ticket;
        }
        let order = part_of(self.of(), tag, self.holders.clone());
        match world.send(&Command::entry(self.ticket, order))? {
            Reply::Named(_) => {
                self.ticket = world.ticket();
                self.stage = Stage::Complete;
                None
            }
            reply => self.hear(world, Some(reply)),
        }
    }

    fn hear(&mut self, world: &mut World, reply: Option<Reply>) -> Option<End> {
        match reply? {
            Reply::Named(_) => {
                // The third copy comes later than the name.
                if let (Some(target), Some(tag), 0) = (self.targets.pop(), self.tag, self.upload) {
                    world.write(target, self.ticket, tag);
                }
                Some(End::Done)
            }
            Reply::Refused(refusal) if refusal.why() == Why::TooFewHolders => {
                self.stage = if self.targets.is_empty() {
                    Stage::Close
                } else {
                    Stage::Write
                };
                None
            }
            Reply::Refused(refusal) if refusal.why() == Why::TicketEnded && self.sent => {
                Some(End::DoneOrNot)
            }
            _ => Some(End::Refused),
        }
    }

    fn delete(&mut self, world: &mut World) -> Option<End> {
        if self.stage == Stage::Arrive {
            self.path = world.path(&self.key);
            self.found = world.find(&self.key).file.map(|file| file.id)?;
            self.stage = Stage::Name;
            return None;
        }
        self.sent = true;
        let order = delete(self.path.clone(), self.found);
        world.send(&Command::entry(0, order)).map(|_| End::Done)
    }
}
