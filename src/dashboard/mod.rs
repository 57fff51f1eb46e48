//! The web dashboard, a client of the API.
