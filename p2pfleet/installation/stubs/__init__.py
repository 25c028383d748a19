"""Files that the installer copies into the outer environment. They must suit every version."""
