//! Node discovery through DNS or a key-value store. The nameserver and the stores are fakes that
//! implement only the requests that nodes send.

mod dns;
mod key_value;
mod nameserver;
mod stores;
mod web;
