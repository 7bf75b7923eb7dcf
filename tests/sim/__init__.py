"""The simulated world: a second full implementation of each door of env/, and the rules that check a run."""
