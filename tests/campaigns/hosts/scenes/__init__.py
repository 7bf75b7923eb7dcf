"""A scene is a function `scene_NAME(site)` in a module of this package. It fails with an exception."""
