//! Programs and clusters that set no option get right results, and leak nothing.

mod databases;
mod keys;
mod secrets;
mod web_replies;
