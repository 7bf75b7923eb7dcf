"""The simulator: a second full implementation of each interface of env/, and the rules that check a run."""
