GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO app;
