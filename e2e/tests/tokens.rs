//! Join tokens, node identity and certificate renewal.
