//! Stand-ins for a host in unit tests.

use std::borrow::Cow;

use consort_resp::Protocol;

use crate::client::Client;
use crate::replies::Sink;

pub type Pipeline = crate::replies::Pipeline<CountedErrors>;

#[derive(Debug, Default)]
pub struct CountedErrors(pub Vec<Cow<'static, str>>);

impl Sink for CountedErrors {
    type Invocation = ();

    fn on_error(&mut self, text: Cow<'static, str>) {
        self.0.push(text);
    }
}

#[derive(Debug)]
pub struct TestClient(pub u64);

impl Client for TestClient {
    fn id(&self) -> u64 {
        self.0
    }

    fn protocol(&self) -> Protocol {
        Protocol::Resp3
    }

    fn kill(&self) {}
}
