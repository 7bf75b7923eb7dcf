"""Commands that check files. The checks themselves are in neumann/offline/tools/."""
