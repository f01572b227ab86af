//! Lets all unary calls share one copy of tonic's code, which saves the compiler much work.
//!
//! tonic's functions are generic over the types of request and reply. `build.rs` changes the generated clients and servers so that
//! they give tonic [`Encoded`] messages. That costs one more copy of each message that is sent. Streams are left as they are.

use futures::TryFutureExt as _;
use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, skip_field};
use prost::{DecodeError, Message};
use tonic::codegen::BoxFuture;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

/// The bytes of a message of any type.
#[derive(Debug, Default)]
pub struct Encoded(Bytes);

impl Encoded {
    pub fn of(message: impl Message) -> Encoded {
        Encoded(message.encode_to_vec().into())
    }

    /// The error is the one that tonic gives.
    fn into_message<T: Message + Default>(self) -> Result<T, Status> {
        T::decode(self.0).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Message for Encoded {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        buf.put_slice(&self.0);
    }

    fn merge(&mut self, mut buf: impl Buf) -> Result<(), DecodeError> {
        self.0 = buf.copy_to_bytes(buf.remaining());
        Ok(())
    }

    /// Only for a message within another one, which this never is.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// For a client: decodes the reply of a call.
pub fn decoded<T: Message + Default>(reply: Response<Encoded>) -> Result<Response<T>, Status> {
    let (metadata, message, extensions) = reply.into_parts();
    let message = message.into_message()?;
    Ok(Response::from_parts(metadata, message, extensions))
}

type Answer = BoxFuture<Response<Encoded>, Status>;

/// For a server: a method that takes and returns encoded messages.
pub struct Method(Box<dyn FnMut(Request<Encoded>) -> Result<Answer, Status> + Send>);

impl Method {
    pub fn of<Q, S>(mut typed: S) -> Method
    where
        Q: Message + Default,
        S: UnaryService<Q, Response: Message, Future: Send> + Send + 'static,
        S::Future: 'static,
    {
        Method(Box::new(move |request| {
            let (metadata, extensions, message) = request.into_parts();
            let request = Request::from_parts(metadata, extensions, message.into_message()?);
            let answer = typed.call(request).map_ok(|reply| reply.map(Encoded::of));
            Ok(Box::pin(answer))
        }))
    }
}

impl UnaryService<Encoded> for Method {
    type Response = Encoded;
    type Future = Answer;

    fn call(&mut self, request: Request<Encoded>) -> Answer {
        self.0(request).unwrap_or_else(|status| Box::pin(std::future::ready(Err(status))))
    }
}

#[cfg(test)]
mod tests {
    /// If another version of tonic generates other lines, all still works, but takes longer to compile.
    #[test]
    fn the_generated_code_uses_this() {
        let code = include_str!(concat!(env!("OUT_DIR"), "/leeky.raft.v1.rs"));
        let calls = code.matches(".unary(").count();
        assert!(calls > 0);
        assert_eq!(code.matches("unary::Encoded::of").count() * 2, calls);
        assert_eq!(code.matches("unary::Method::of").count() * 2, calls);
    }
}
