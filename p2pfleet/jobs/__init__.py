"""The modules that users' pickles name. Nothing else imports them."""
