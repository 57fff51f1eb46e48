//! Evaluates and delivers alerts on the leader.
