from p2pfleet.api import (
    SGD as SGD,
)
from p2pfleet.api import (
    Adam as Adam,
)
from p2pfleet.api import (
    Classification as Classification,
)
from p2pfleet.api import ClassScore as ClassScore
from p2pfleet.api import (
    Client as Client,
)
from p2pfleet.api import (
    Completion as Completion,
)
from p2pfleet.api import (
    Entities as Entities,
)
from p2pfleet.api import (
    Entity as Entity,
)
from p2pfleet.api import (
    ErrorBound as ErrorBound,
)
from p2pfleet.api import (
    Fitted as Fitted,
)
from p2pfleet.api import (
    Job as Job,
)
from p2pfleet.api import (
    JobWarning as JobWarning,
)
from p2pfleet.api import (
    MapFutures as MapFutures,
)
from p2pfleet.api import (
    P2pfleetError as P2pfleetError,
)
from p2pfleet.api import (
    Progress as Progress,
)
from p2pfleet.api import (
    PublishedJob as PublishedJob,
)
from p2pfleet.api import (
    Round as Round,
)
from p2pfleet.api import (
    Segment as Segment,
)
from p2pfleet.api import (
    Terms as Terms,
)
from p2pfleet.api import Trained as Trained
from p2pfleet.api import (
    TrioClient as TrioClient,
)
from p2pfleet.api import (
    TrioJob as TrioJob,
)
from p2pfleet.api import (
    UnitFailed as UnitFailed,
)
from p2pfleet.api import (
    UnitResult as UnitResult,
)
from p2pfleet.api import (
    as_completed as as_completed,
)
from p2pfleet.api import (
    fit_here as fit_here,
)
from p2pfleet.api import (
    open_client as open_client,
)

__version__: str
