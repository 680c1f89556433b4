//! How nodes call participants: through streams, and while they are unavailable.

mod stream_conformance;
mod stream_frames;
mod streams;
mod unavailable;
