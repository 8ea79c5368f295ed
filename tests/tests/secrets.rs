//! A key from a header, a cookie or a query is never shown or stored.
