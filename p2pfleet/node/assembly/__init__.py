"""Build the parts and the services of one network's node; ``node/app.py`` starts them."""
