#!/usr/bin/env bash
# Start $CHROMIUM without the address bar's popups, which are costly to render in each window.
# A second --disable-features would replace Playwright's list, so this extends that list.
exec "$CHROMIUM" "${@/#--disable-features=/--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,}"
