//! Compile test: a client written against release 3d7cfbf still builds. Its source is frozen.

#![allow(dead_code, deprecated, reason = "the program is compiled, but not run")]

#[path = "../../tests/released/3d7cfbf/submit_and_follow.rs"]
mod submit_and_follow;
