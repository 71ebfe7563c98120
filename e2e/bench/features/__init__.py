"""Times each feature through each interface that users call. ../README.md describes the method."""
