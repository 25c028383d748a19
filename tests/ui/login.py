"""The token that the dashboard's server has put into its page."""

import re


def token_in(response):
    (token,) = re.findall(r'<body data-token="(.*?)">', response.text)
    return token
